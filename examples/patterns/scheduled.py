from datetime import timedelta

from runlane_sdk import current_step, task


@task
def report(region: str) -> str:
    # A late start or a rerun still reports on the same day.
    scheduled_at = current_step().scheduled_at
    day = f"{scheduled_at - timedelta(days=1):%Y-%m-%d}" if scheduled_at else "today"
    return f"Sales in {region} for {day}"
