from database import Session, User, engine

from runlane_sdk import hook, task
from runlane_sdk.events import VulnerabilityDetected


@hook("stop")
def close_database() -> None:
    engine.dispose()


@task(queue="emails", rate="5/minute", per="user_id", max_attempts=5)
def welcome(user_id: int) -> str:
    with Session() as session:
        return f"Welcome, {session.get_one(User, user_id).name}"


@task
async def count_words(text: str) -> int:
    return len(text.split())


@task
def add_counts() -> int:
    return sum(count_words.results())


@task
def count_book(pages: list[str]) -> None:
    add_counts.using(after=[count_words.follow_up(page) for page in pages]).follow_up()


@task(cron="0 6 * * mon", time_zone="Europe/Berlin")
def count_users() -> int:
    with Session() as session:
        return session.query(User).count()


@task(on="vulnerability.detected")
def report_finding(event: VulnerabilityDetected) -> None:
    print(event.severity, event.check_id, event.url)
