from datetime import timedelta

from runlane_sdk import current_context, task


@task(max_attempts=5, backoff=timedelta(milliseconds=100))
def fetch_rate() -> str:
    attempt = current_context().item.attempt
    if attempt < 3:
        raise ConnectionError("The bank is not answering.")
    return f"Got the rate in attempt {attempt}"
