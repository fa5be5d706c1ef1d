"""Variants of the run workflow with an extra command, used as negative controls."""

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    from runlane.core import names
    from workflows.run import RunInput, RunOutcome, RunWorkflow
    from workflows.shard import ShardInput, ShardResult, StepShard
    from workflows.timeline import RUN_STATUS


@workflow.defn(name=names.RUN_WORKFLOW)
class ExtraCommandRunWorkflow(RunWorkflow):
    """An unpatched extra command, which must break replay."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        super().__init__(request)

    @workflow.run
    async def run(self, request: RunInput) -> RunOutcome:
        workflow.upsert_search_attributes([RUN_STATUS.value_set("running")])
        return await super().run(request)


@workflow.defn(name=names.RUN_WORKFLOW)
class PatchedRunWorkflow(RunWorkflow):
    """A patched extra timer, which replays old histories but has no history of its own."""

    @workflow.init
    def __init__(self, request: RunInput) -> None:
        super().__init__(request)

    @workflow.run
    async def run(self, request: RunInput) -> RunOutcome:
        if workflow.patched("planted"):
            await workflow.sleep(0.01, summary="planted")
        return await super().run(request)


@workflow.defn(name=names.STEP_SHARD_WORKFLOW)
class ExtraCommandShard(StepShard):
    """An unpatched extra command, which must break replay."""

    @workflow.init
    def __init__(self, request: ShardInput) -> None:
        super().__init__(request)

    @workflow.run
    async def run(self, request: ShardInput) -> ShardResult:
        await workflow.sleep(0.01)
        return await super().run(request)
