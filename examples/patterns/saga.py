from runlane_sdk import PermanentError, current_step, task


@task
def book_flight(city: str) -> str:
    return f"flight to {city}"


@task
def book_hotel(city: str) -> str:
    return f"hotel in {city}"


@task
def book_car(city: str) -> str:
    if city == "Venice":
        raise PermanentError(f"There are no cars in {city}.")
    return f"car in {city}"


@task
def cancel_flight() -> str:
    return f"Cancelled the {current_step().result(book_flight)}"


@task
def cancel_hotel() -> str:
    return f"Cancelled the {current_step().result(book_hotel)}"
