name: branch
jobs:
  small: {run: "task:branch.is_small"}
  refund: {run: "task:branch.refund", needs: [small]}

  large: {run: "task:branch.is_large"}
  review: {run: approval, needs: [large]}
  refund_reviewed: {run: "task:branch.refund", needs: [review]}
