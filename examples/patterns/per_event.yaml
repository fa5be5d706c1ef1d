name: per_event
on: "emitted:order.placed"
inputs: {order_id: integer}
jobs:
  ship: {run: "task:per_event.ship"}
