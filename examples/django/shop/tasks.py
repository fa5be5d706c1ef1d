from runlane_sdk import task
from shop.models import Order


@task(concurrency=1, per="order_id")
def send_receipt(order_id: int) -> str:
    return f"Receipt {order_id} for {Order.objects.get(id=order_id).customer}"
