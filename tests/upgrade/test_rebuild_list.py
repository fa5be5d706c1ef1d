"""Before an upgrade, `admin migrate --check` lists the images to rebuild and the runs that need each."""

import json

import pytest

from runlane.db.connection import open_connection
from tests.e2e.commands import run_command
from tests.upgrade.dumps import Dump
from tests.upgrade.releases import RELEASES

pytestmark = pytest.mark.integration


async def check(database, folder, *options):
    async with open_connection(database.system) as conn:
        await conn.execute("UPDATE work_kinds SET live_until = now() + interval '1 hour'")
    images = ("--image", "web=shop:v1", "--image", "we=other:v1")
    env = {"RUNLANE_DATABASE_SYSTEM_URL": database.system}
    return await run_command(folder, "admin", "migrate", "--check", *images, *options, env=env)


@pytest.mark.parametrize("version", RELEASES)
async def test_check_lists_the_image_and_only_the_unfinished_runs(version, load, tmp_path):
    work = Dump.load(version).installation.work

    result = await check(await load(version), tmp_path, "--json")

    assert result.code == 10
    plan = json.loads(result.out)
    assert not plan["is_interrupted"]
    assert [image for each in plan["releases"] for image in each["images"]] == ["shop:v1"]
    listed = {run for each in plan["releases"] for run in each["runs"]}
    assert work["shop_tasks"]["approved"] in listed
    assert listed.isdisjoint([work["shop_tasks"]["done"], work["scans"]["scan"]])
    if sagas := work.get("shop_sagas"):
        assert {sagas["ada"], sagas["trip"]} <= listed, "The second has ended, but owes a compensation."


async def test_list_is_readable(load, tmp_path):
    result = await check(await load("0.4.0"), tmp_path)

    assert "Images:          shop:v1\n" in result.err
    assert Dump.load("0.4.0").installation.work["shop_sagas"]["ada"] in result.err
    assert "has not been migrated" in result.err
