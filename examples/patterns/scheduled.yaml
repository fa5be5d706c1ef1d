name: scheduled
inputs:
  region: {type: string, enum: [eu, us]}
jobs:
  report: {run: "task:scheduled.report"}
