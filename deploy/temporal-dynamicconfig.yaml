# Temporal settings that Runlane relies on. `runlane doctor` reports missing ones.

# Without it fairness keys are accepted and ignored: one busy workspace starves the others.
matching.enableFairness:
  - value: true

# Priority is exact only inside one partition.
matching.numTaskqueueReadPartitions:
  - value: 1
matching.numTaskqueueWritePartitions:
  - value: 1

# Cancel reaches an activity at once, not with its next heartbeat.
frontend.WorkerCommandsEnabled:
  - value: true
system.enableCancelActivityWorkerCommand:
  - value: true

# By default a shard looks for new tasks 20 times a second: with few shards each hop then waits up to 50 ms.
history.transferProcessorMaxPollRPS:
  - value: 1000
