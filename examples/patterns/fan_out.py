from decimal import Decimal

from pydantic import BaseModel

from runlane_sdk import Skip, current_step, task


class Invoice(BaseModel):
    customer: str
    amount: Decimal


@task
def list_invoices(price: Decimal) -> list[Invoice]:
    seats = {"ada": 2, "bob": 0, "cy": 1}
    return [Invoice(customer=name, amount=price * count) for name, count in seats.items()]


@task
def charge(invoice: Invoice) -> Decimal:
    if not invoice.amount:
        raise Skip(f"{invoice.customer} owes nothing.")
    return invoice.amount


@task
def add_up() -> Decimal:
    return sum(job.value for job in current_step().results(charge) if job.status == "completed")
