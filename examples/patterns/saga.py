from pathlib import Path
from tempfile import gettempdir

from runlane_sdk import PermanentError, Skip, current_step, task


def find_booking() -> Path:
    """A file stands in for the provider, who keeps one booking for each idempotency key."""
    return Path(gettempdir(), f"booking-{current_step().idempotency_key}")


@task
def book(kind: str, city: str) -> str:
    if (kind, city) == ("car", "Venice"):
        raise PermanentError(f"There are no cars in {city}.")
    find_booking().touch()
    return f"{kind} for {city}"


@task
def cancel(kind: str, city: str) -> str:
    booking = find_booking()
    if not booking.exists():  # `book` crashed before it had booked.
        raise Skip(f"No {kind} was booked.")
    booking.unlink()
    return f"Cancelled the {kind} for {city}"
