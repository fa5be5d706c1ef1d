"""A workflow whose last step reads lists in each way that the SDK offers."""

from runlane_sdk import Client, Workflow, current_step, task

invoice = Workflow("invoice", workspace="*")


@invoice.step
def seats() -> list[int]:
    return [1, 2, 3, 4, 5]


@invoice.for_each(seats)
def price(seat: int) -> int:
    return 100 * seat


discount = invoice.receive("discount", int, needs=[price])


@invoice.step
def bill(price: list[int], discount: int, currency: object = "EUR") -> dict[str, int]:
    return {
        "total": sum(price) - discount,
        "jobs": len(current_step().results("price")),
        "hosts": len(list(Client().hosts())),
    }


@task(name="invoice_count")
def count_dependencies() -> int:
    return len(count_dependencies.results())
