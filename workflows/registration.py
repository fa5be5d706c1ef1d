"""The workflows that the core worker registers. Workflow modules must not import this one."""

from workflows.delivery import DeliverWorkflow
from workflows.run import RunWorkflow
from workflows.schedule_firing import ScheduleFiringWorkflow
from workflows.shard import StepShard
from workflows.sweeps import SweepWorkflow

WORKFLOWS = [RunWorkflow, StepShard, SweepWorkflow, ScheduleFiringWorkflow, DeliverWorkflow]
