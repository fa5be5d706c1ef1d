from decimal import Decimal

from pydantic import BaseModel

from runlane_sdk import Skip, Workflow


class Plan(BaseModel):
    price: Decimal


class Invoice(BaseModel):
    customer: str
    amount: Decimal


workflow = Workflow("fan_out", Plan)


@workflow.step
def invoices(price: Decimal) -> list[Invoice]:
    seats = {"ada": 2, "bob": 0, "cy": 1}
    return [Invoice(customer=name, amount=price * count) for name, count in seats.items()]


@workflow.for_each(invoices)
def charge(invoice: Invoice) -> Decimal:
    if not invoice.amount:
        raise Skip(f"{invoice.customer} owes nothing.")
    return invoice.amount


@workflow.step
def total(charge: list[Decimal]) -> Decimal:
    return sum(charge, Decimal())
