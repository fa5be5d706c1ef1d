name: retries
jobs:
  fetch: {run: "task:retries.fetch_rate"}
