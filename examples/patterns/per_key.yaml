name: per_key
on: "emitted:payment.received"
inputs: {account: string, cents: integer}
key: {input: account}
timeout: 5m
jobs:
  book: {run: "task:per_key.book"}
