from database import Session, User
from pydantic import BaseModel

from runlane_sdk import Workflow


class Signup(BaseModel):
    user_id: int


onboarding = Workflow("onboarding", Signup, key="user_id", reuse=True)


@onboarding.step(max_attempts=5)
def mailbox(user_id: int) -> str:
    with Session() as session:
        return f"{session.get_one(User, user_id).name}@example.com"


@onboarding.step(needs=[onboarding.wait("settle_in", "1s", needs=[mailbox])])
def send_tips(mailbox: str) -> str:
    return f"Tips sent to {mailbox}"
