from database import Base, Session, User, engine
from fastapi import FastAPI
from onboarding import Signup, onboarding, send_tips
from tasks import count_words, welcome

from runlane_sdk.sqlalchemy import on_commit

Base.metadata.create_all(engine)
app = FastAPI()


@app.post("/users")
def create_user(name: str) -> dict[str, int]:
    with Session.begin() as session:
        session.add(user := User(name=name))
        session.flush()
        on_commit(session, welcome.prepare(user.id))
        return {"id": user.id}


@app.post("/users/{user_id}/onboarding")
async def onboard_user(user_id: int) -> dict[str, str]:
    run = await onboarding.astart(Signup(user_id=user_id))  # A repeated request gets the same run.
    return {"result": await run.aresult(send_tips, timeout=60)}


@app.get("/words")
async def get_words(text: str) -> dict[str, int]:
    item = await count_words.aenqueue(text)
    return {"words": await item.aresult(timeout=60)}
