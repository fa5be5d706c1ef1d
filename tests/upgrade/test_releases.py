"""Each release upgrades directly. Its data reads as before, and its open work finishes once.

CI starts from the stored dumps. The other tests install the real releases, which need their commits in Git.
"""

import asyncio
import json
import shutil
import subprocess
import sys
from collections import Counter

import pytest
from temporalio.client import Client, WorkflowExecutionStatus

from runlane.core import names
from runlane.db.connection import open_connection
from runlane.local.embedded.urls import running_environment
from tests.e2e.commands import run_command, start_command
from tests.e2e.installation_client import LIMIT_S
from tests.support.servers.sources import stack_environment
from tests.support.waiting import until
from tests.upgrade.dumps import FOLDER, Dump, fill
from tests.upgrade.open_work import finish_work, serve_sites
from tests.upgrade.releases import (
    APPLICATION,
    RELEASES,
    SETTINGS,
    copy_application,
    make_keyed_calls,
    run_caller,
    run_shop,
)
from tests.upgrade.responses import find_changes, read_responses

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1200)]

OPEN_RUNS = "SELECT id FROM job_histories WHERE closed_at IS NULL"
ALL_ARE_ADOPTED = "SELECT bool_and(owner IS NOT NULL) FROM job_histories WHERE closed_at IS NULL"
CURRENT_RELEASE = "SELECT name FROM workspace_releases WHERE current_since IS NOT NULL"
REVISION_OF_RUN = "SELECT split_part(release, '@', 2) FROM job_histories WHERE id = $1"
IS_REPLACED = "SELECT workflows_replaced_at IS NOT NULL FROM upgrades"


async def upgrade_and_finish(folder, release, installation):
    """Return the number of the application's revisions. The same source must keep its own."""
    async with run_shop(folder, sys.executable) as new:
        await new.wait_for(IS_REPLACED)
        await new.wait_for(ALL_ARE_ADOPTED)
        changes = find_changes(installation.responses, await read_responses(new), release.version)
    async with serve_sites() as sites, run_shop(folder, sys.executable, release.modules) as new:
        await finish_work(new, installation.work, sites)
        revisions = await new.pool.fetchval("SELECT count(DISTINCT revision) FROM workspace_releases")
    assert not changes, "\n".join(changes)
    return revisions


@pytest.mark.ci
def test_every_release_has_a_dump():
    assert sorted(path.name for path in FOLDER.iterdir()) == [f"{version}.json.xz" for version in RELEASES]


@pytest.mark.ci
@pytest.mark.parametrize("release", RELEASES.values(), ids=str)
async def test_stored_dump_opens_whole_and_its_work_finishes_once(release, tmp_path):
    dump = Dump.load(release.version)
    await dump.restore(tmp_path / "state")

    await upgrade_and_finish(tmp_path / "state", release, dump.installation)


@pytest.mark.parametrize("release", RELEASES.values(), ids=str)
async def test_real_installation_opens_whole_and_its_work_finishes_once(release, tmp_path, environments):
    installation = await fill(tmp_path / "state", release, release.install(environments))

    assert await upgrade_and_finish(tmp_path / "state", release, installation) == 1


def rename_price(folder):
    """Change a model so that reading a stored order would drop its price for the new field's default."""
    module = copy_application(folder) / "shop_sagas.py"
    module.write_text(
        module.read_text()
        .replace("    price: Decimal =", "    cents: Decimal =")
        .replace("d.price", "d.cents")
    )


async def wait_for_misfit(version, loan, reason):
    async def says_why():
        run = await asyncio.to_thread(version.api.get, f"/v1/runs/{loan}")
        return reason in run["status_text"]

    await until(says_why, LIMIT_S, poll_s=0.5)
    assert not [effect for effect in version.effects if effect.startswith("pay ")]


@pytest.mark.ci
async def test_run_without_a_release_waits_for_code_that_reads_its_values_alike(tmp_path):
    folder = tmp_path / "state"
    dump = Dump.load("0.2.0")
    await dump.restore(folder)
    loan = dump.installation.work["shop_sagas"]["ada"]
    rename_price(folder)

    async with run_shop(folder, sys.executable, RELEASES["0.2.0"].modules) as new:
        await new.post(f"/runs/{loan}/steps/review/approve")
        await wait_for_misfit(new, loan, "the run has no release")

    shutil.copy(APPLICATION / "shop_sagas.py", copy_application(folder))
    async with run_shop(folder, sys.executable, RELEASES["0.2.0"].modules) as new:
        await new.wait_for_run(loan, "completed")
        assert new.effects["pay ada 9.90"] == 1


@pytest.mark.ci
async def test_rebuilt_old_release_serves_its_runs_without_becoming_current(tmp_path):
    folder = tmp_path / "state"
    dump = Dump.load("0.3.0")
    await dump.restore(folder)
    loan = dump.installation.work["shop_sagas"]["ada"]
    modules = RELEASES["0.3.0"].modules
    rename_price(folder)

    async with run_shop(folder, sys.executable, modules) as new:
        current = await new.pool.fetchval(CURRENT_RELEASE)
        revision = await new.pool.fetchval(REVISION_OF_RUN, loan)
        await new.post(f"/runs/{loan}/steps/review/approve")
        await wait_for_misfit(new, loan, "price")

        settings = {
            "RUNLANE_WORK_APPS": ",".join(modules),
            "SHOP_FOLDER": str(folder),
            "APP_RELEASE": revision,
        }
        old_source = ("--app-dir", str(APPLICATION))
        async with start_command(
            folder, "worker", "queue", *old_source, env=stack_environment() | SETTINGS | settings
        ):
            await new.wait_for_run(loan, "completed")

        assert new.effects["pay ada 9.90"] == 1
        assert await new.pool.fetchval(CURRENT_RELEASE) == current


async def list_workflows(folder):
    client = await Client.connect(running_environment(folder)["RUNLANE_TEMPORAL_ADDRESS"])
    return [each async for each in client.list_workflows(f"WorkflowType = '{names.RUN_WORKFLOW}'")]


async def test_old_programs_after_an_upgrade_and_a_rollback(tmp_path, environments):
    folder = tmp_path / "state"
    release = RELEASES["0.4.0"]
    python = release.install(environments)
    installation = await fill(folder, release, python)
    calls = installation.work["shop_tasks"]["calls"]

    async with run_shop(folder, python, release.modules) as old:
        plan = await run_command(folder, "admin", "migrate", "--check", "--json", env=stack_environment())
        open_runs = {row["id"] for row in await old.pool.fetch(OPEN_RUNS)}
        worker_url = running_environment(folder)["RUNLANE_DATABASE_WORKER_URL"]
    assert plan.code == 10
    listed = {each["name"].partition("@")[1]: each for each in json.loads(plan.out)["releases"]}
    assert len(listed["@"]["workers"]) == 1
    assert installation.work["shop_sagas"]["trip"] in listed["@"]["runs"], "It owes a compensation."
    assert installation.work["shop_tasks"]["approved"] in listed[""]["runs"], "It only calls tasks."

    old_sdk = ("--app", "shop_tasks", "--app-dir", str(copy_application(folder)), "--python", python)
    up = await run_command(folder, "up", "--detach", *old_sdk, env=stack_environment() | SETTINGS)
    assert "runlane-sdk does not match the server's version" in up.err
    assert list((folder / "backups").iterdir()) == [], "The database has not been touched."

    async with run_shop(folder, sys.executable) as new:
        await new.wait_for(IS_REPLACED)
        await new.wait_for(ALL_ARE_ADOPTED)

        async def is_each_replaced_once():
            found = Counter((each.id, each.status) for each in await list_workflows(folder))
            statuses = (WorkflowExecutionStatus.TERMINATED, WorkflowExecutionStatus.RUNNING)
            return {found[names.run_workflow_id(run), each] for run in open_runs for each in statuses} == {1}

        await until(is_each_replaced_once, poll_s=0.5)
        assert await make_keyed_calls(new, python) == calls
        refused = await run_caller(new, RELEASES["0.3.0"].install(environments))
        assert "upgrade that SDK" in refused.stderr

        attempts = await new.pool.fetchval("SELECT sum(attempt) FROM work_items")
        env = stack_environment() | {"RUNLANE_DATABASE_WORKER_URL": worker_url, "SHOP_FOLDER": str(folder)}
        arguments = ("worker", "queue", "--app", "shop_sagas", "--app-dir", str(copy_application(folder)))
        async with start_command(tmp_path / "worker", *arguments, env=env, python=python) as worker:
            async with asyncio.timeout(LIMIT_S):
                while b"belongs to another version of Runlane" not in await worker.stderr.readline():
                    assert not worker.stderr.at_eof()
        assert await new.pool.fetchval("SELECT sum(attempt) FROM work_items") == attempts

    up = await run_command(folder, "up", "--detach", env=stack_environment() | SETTINGS, python=python)
    assert up.code != 0
    assert "To roll back, restore the backup" in up.err

    # The steps of docs/operations/upgrading.md.
    shutil.move(folder, tmp_path / "upgraded")
    (backup,) = (tmp_path / "upgraded/backups").iterdir()
    await asyncio.to_thread(subprocess.check_call, ["tar", "-xzpf", backup], cwd=tmp_path)
    async with serve_sites() as sites, run_shop(folder, python, release.modules) as old:
        await finish_work(old, installation.work, sites)


TENANT_APPLICATION = """
from runlane_sdk import Statement, Workflow, current_context, task

ADD = Statement("INSERT INTO shop.invoices (workspace_id) VALUES ($1)")
COUNT = Statement("UPDATE public.totals SET invoices = invoices + 1")

@task
def bill() -> None:
    context = current_context()
    context.commit(ADD, [context.item.workspace_id])
    context.commit(COUNT, [])

nightly = Workflow("nightly", cron="0 3 * * *", workspace="*")
nightly.step(bill)
"""
_OWN_TABLES = """
CREATE SCHEMA shop;
CREATE TABLE shop.invoices (number serial, workspace_id uuid);
CREATE TABLE public.totals AS SELECT 0 AS invoices, 'private' AS note;
GRANT USAGE ON SCHEMA shop TO runlane_system;
GRANT INSERT, SELECT ON shop.invoices TO runlane_system;
GRANT USAGE ON SEQUENCE shop.invoices_number_seq TO runlane_system;
GRANT SELECT (invoices), UPDATE (invoices) ON public.totals TO runlane_system;
"""
_SCHEDULES = "SELECT id, workspace_id, version FROM schedules WHERE deleted_at IS NULL ORDER BY id"
_WORKER_CAN_READ = "SELECT has_column_privilege('runlane_worker', $1::text, $2::text, 'SELECT')"


@pytest.mark.parametrize("release", [RELEASES["0.2.0"], RELEASES["0.3.0"]], ids=str)
async def test_all_workspaces_are_still_served_and_commit_keeps_its_grants(release, tmp_path, environments):
    folder = tmp_path / "state"
    (copy_application(folder) / "shop.py").write_text(TENANT_APPLICATION)
    async with run_shop(folder, release.install(environments), ("shop",)) as old:
        await old.command("admin", "workspace", "create", "second")
        async with open_connection(running_environment(folder)["RUNLANE_DATABASE_URL"]) as owner:
            await owner.execute(_OWN_TABLES)
            for workspace in ("default", "second"):
                await owner.execute("SELECT runlane_enqueue($1, 'shop.bill', delay => '1 day')", workspace)
        await old.wait_for("SELECT count(*) = 2 FROM schedules")
        schedules = await old.pool.fetch(_SCHEDULES)

    async with run_shop(folder, sys.executable, ("shop",)) as new:
        await new.pool.execute("UPDATE work_items SET run_after = now()")
        await new.post(f"/schedules/{schedules[0]['id']}/run")

        await new.wait_for("SELECT invoices = 3 FROM totals")
        assert await new.pool.fetchval("SELECT count(DISTINCT workspace_id) FROM shop.invoices") == 2
        assert await new.pool.fetch(_SCHEDULES) == schedules
        served = "SELECT count(*) FROM worker_releases JOIN release_workers USING (worker) WHERE code <> ''"
        assert await new.pool.fetchval(served) == 2
        for table, column in (("totals", "note"), ("api_keys", "name"), ("audit_events", "type")):
            assert not await new.pool.fetchval(_WORKER_CAN_READ, table, column)
        assert "system role" not in await new.command("doctor")
