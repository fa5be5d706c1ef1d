from pydantic import BaseModel

from runlane_sdk import Workflow
from shop.models import Order


class Shipment(BaseModel):
    order_id: int


shipping = Workflow("shipping", Shipment, key="order_id", reuse=True)


@shipping.step
def label(order_id: int) -> str:
    return f"Parcel {order_id} for {Order.objects.get(id=order_id).customer}"


@shipping.step(max_attempts=5)
def hand_over(label: str) -> str:
    return f"{label} is on its way"
