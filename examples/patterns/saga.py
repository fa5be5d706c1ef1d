from pathlib import Path
from tempfile import gettempdir

from pydantic import BaseModel

from runlane_sdk import PermanentError, Skip, Workflow, current_step


class Trip(BaseModel):
    city: str


def find_booking() -> Path:
    """A file stands in for the provider, who keeps one booking for each idempotency key."""
    return Path(gettempdir(), f"booking-{current_step().idempotency_key}")


def book(kind: str, city: str) -> str:
    if (kind, city) == ("car", "Venice"):
        raise PermanentError(f"There are no cars in {city}.")
    find_booking().touch()
    return f"{kind} for {city}"


def cancel(kind: str, city: str, result: str | None) -> str:
    """`result` accepts None, so this also runs if `book` crashed. Only the provider knows what happened."""
    booking = find_booking()
    if not booking.exists():  # `book` crashed before it had booked.
        raise Skip(f"No {kind} was booked.")
    booking.unlink()
    return f"Cancelled the {kind} for {city}"


workflow = Workflow("saga", Trip)

flight = workflow.step(book, step_id="flight", config={"kind": "flight"})
hotel = workflow.step(book, step_id="hotel", config={"kind": "hotel"}, needs=[flight])
car = workflow.step(book, step_id="car", config={"kind": "car"}, needs=[hotel])

for step in (flight, hotel, car):
    workflow.undo(step, step_id=f"cancel_{step.step_id}")(cancel)
