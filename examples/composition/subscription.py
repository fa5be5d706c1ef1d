"""Bills a subscription once per period, retries a declined card, and stops when the customer cancels."""

from datetime import timedelta

from pydantic import AwareDatetime, BaseModel

from runlane_sdk import Workflow, current_step

MAX_DECLINES = 3


class Plan(BaseModel):
    customer: str
    due: AwareDatetime
    period: timedelta = timedelta(days=30)
    periods: int = 24
    paid_periods: int = 0
    declines: int = 0


class Cancellation(BaseModel):
    reason: str


def charge_card(customer: str, attempt: int, key: str) -> bool:
    """Stands for a payment service, which ignores a repeated `key`. It declines two of its customers."""
    return customer != "broke" and (customer != "late" or attempt > 1)


def mail(customer: str, text: str) -> None:
    print(f"To {customer}: {text}")


subscription = Workflow("subscription", Plan, key="customer")

# Each run first waits for its due date, unless the customer cancels before.
cancel = subscription.receive("cancel", Cancellation, until="due", optional=True)


@subscription.step
def paid(plan: Plan, cancel: Cancellation | None) -> bool:
    if cancel:
        return False
    return charge_card(plan.customer, plan.declines + 1, key=current_step().idempotency_key)


@subscription.repeat
def renew(plan: Plan, cancel: Cancellation | None, paid: bool) -> Plan | None:
    if cancel:
        mail(plan.customer, "We are sorry to see you go.")
        return None
    if paid:
        changes = {"due": plan.due + plan.period, "paid_periods": plan.paid_periods + 1, "declines": 0}
        return plan.model_copy(update=changes) if plan.paid_periods + 1 < plan.periods else None
    if plan.declines + 1 == MAX_DECLINES:
        mail(plan.customer, "Your subscription is suspended.")
        return None
    mail(plan.customer, "Your card was declined. We will try again.")
    return plan.model_copy(update={"due": plan.due + plan.period / 10, "declines": plan.declines + 1})
