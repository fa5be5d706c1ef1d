"""Variants of the run workflow with an extra command, used as negative controls."""

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    from runlane.core import names
    from workflows.run import RunInput, RunOutcome, RunWorkflow
    from workflows.shard import ShardInput, ShardResult, StepShard
    from workflows.timeline import RUN_STATUS


@workflow.defn(name=names.RUN_WORKFLOW)
class ExtraCommandRunWorkflow(RunWorkflow):
    """An extra command, which must break replay."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        super().__init__(request)

    @workflow.run
    async def run(self, request: RunInput) -> RunOutcome:
        workflow.upsert_search_attributes([RUN_STATUS.value_set("running")])
        return await super().run(request)


@workflow.defn(name=names.RUN_WORKFLOW)
class ExtraTimerRunWorkflow(RunWorkflow):
    """An extra timer, which no stored history has."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        super().__init__(request)

    @workflow.run
    async def run(self, request: RunInput) -> RunOutcome:
        await workflow.sleep(0.01, summary="planted")
        return await super().run(request)


@workflow.defn(name=names.STEP_SHARD_WORKFLOW)
class ExtraCommandShard(StepShard):
    """An extra command, which must break replay."""

    @workflow.init
    def __init__(self, request: ShardInput) -> None:
        super().__init__(request)

    @workflow.run
    async def run(self, request: ShardInput) -> ShardResult:
        await workflow.sleep(0.01)
        return await super().run(request)
