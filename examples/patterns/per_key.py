from runlane_sdk import task


@task
def book(account: str, cents: int) -> str:
    return f"Booked {cents} for {account}"
