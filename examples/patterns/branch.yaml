name: branch
jobs:
  small: {run: "task:branch.is_small"}

  large: {run: "task:branch.is_large"}
  review: {run: approval, needs: [large]}

  refund: {run: "task:branch.refund", needs: [small, review], if: any}
