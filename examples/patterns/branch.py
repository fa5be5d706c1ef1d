from runlane_sdk import Skip, task

LIMIT = 100


@task
def is_small(amount: int) -> None:
    if amount > LIMIT:
        raise Skip(f"{amount} is over the limit.")


@task
def is_large(amount: int) -> None:
    if amount <= LIMIT:
        raise Skip(f"{amount} is within the limit.")


@task
def refund(amount: int) -> str:
    return f"Refunded {amount}"
