"""A corrected run replaces a failed one, also across several corrections and levels of children."""

from uuid import UUID

import pytest

from runlane.db import query
from runlane.registry.bulk.run_operations import RunAction, select_matches
from runlane.registry.bulk.run_plans import list_resumed_children
from runlane.registry.inspection.queries import RunFilter
from tests.support.registry.shops import call
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

MAIL = {"jobs": {"send": echo()}}


async def correct(server, run_id, workflow):
    await server.claim()
    return UUID((await server.request("runs", definition=workflow, corrects=str(run_id)))["run_id"])


async def test_parent_takes_the_result_of_the_last_correction_and_its_rerun(server):
    await server.save("mail", MAIL)
    await server.save("notice", {"jobs": {"sent": call("mail", result="send")}})
    parent = await server.start("notice")
    for _ in range(2):
        await correct(server, (await server.do("send", "fail")).run_id, "mail")
    await server.rerun((await server.do("send", "fail")).run_id, failed=True)
    await server.do("send", result="delivered")

    rerun = await server.get(await server.rerun(parent, failed=True))

    assert (rerun["status"], rerun["steps"][0]["result"]) == ("completed", "delivered")
    assert await server.claim() == []


async def test_correction_of_a_parent_covers_each_failed_descendant_and_no_completed_one(server):
    await server.save("mail", MAIL)
    await server.save("notice", {"jobs": {name: call("mail") for name in "abc"}})
    await server.save("campaign", {"jobs": {"told": call("notice")}})
    root = await server.start("campaign")
    for task, outcome in zip(await server.claim(), ("complete", "fail", "fail"), strict=True):
        await server.engine.finish(task.id, outcome, None)
    await server.claim()
    family = await server.list_runs()

    new = str(await correct(server, root, "mail"))

    found = [(run.status, (await server.get(run.id))["redone_by"]) for run in family]
    assert sorted(found) == [("completed", None), *[("failed", new)] * 4]


async def test_rerun_of_a_parent_is_planned_to_resume_the_failed_descendants_that_nothing_replaces(server):
    async def list_resumed(limit=10):
        async with server.pool.acquire() as conn:
            return await list_resumed_children(conn, workspace_id, RunFilter(workflow="campaign"), limit)

    async def select_for_mails():
        async with server.pool.acquire() as conn:
            matches = await select_matches(
                conn, workspace_id, RunAction.RERUN_FAILED, RunFilter(workflow="mail")
            )
            return [row["id"] for row in await query.fetch_records(conn, matches)]

    workspace_id = server.flow.runs.caller.workspace_id
    await server.save("mail", MAIL)
    await server.save("notice", {"jobs": {name: call("mail") for name in "abc"}})
    await server.save("campaign", {"jobs": {"told": call("notice")}})
    root = await server.start("campaign")
    tasks = await server.claim()
    for task, outcome in zip(tasks, ("complete", "fail", "fail"), strict=True):
        await server.engine.finish(task.id, outcome, None)
    await server.claim()
    failed = sorted(run.id for run in await server.list_runs() if run.status == "failed" and run.id != root)

    assert await list_resumed() == (failed, 3)
    assert await list_resumed(limit=1) == (failed[:1], 3)
    assert await select_for_mails() == [root]
    await correct(server, tasks[1].run_id, "mail")
    assert await list_resumed() == ([each for each in failed if each != tasks[1].run_id], 2)
    await correct(server, root, "mail")
    assert (await list_resumed(), await select_for_mails()) == (([], 0), [])
