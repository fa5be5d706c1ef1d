from pydantic import BaseModel

from runlane_sdk import Workflow


class Order(BaseModel):
    order_id: int


workflow = Workflow("per_event", Order, on="emitted:order.placed")


@workflow.step
def ship(order_id: int) -> str:
    return f"Shipped order {order_id}"
