from datetime import timedelta

from runlane_sdk import Workflow, current_context

workflow = Workflow("retries")


@workflow.step(max_attempts=5, backoff=timedelta(milliseconds=100))
def fetch() -> str:
    attempt = current_context().item.attempt
    if attempt < 3:
        raise ConnectionError("The bank is not answering.")
    return f"Got the rate in attempt {attempt}"
