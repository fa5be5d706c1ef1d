from runlane_sdk import task


@task
def ship(order_id: int) -> str:
    return f"Shipped order {order_id}"
