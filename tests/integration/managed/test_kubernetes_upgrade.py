"""The chart's upgrade hook, with stand-ins for Kubernetes and the migration."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from uuid import UUID

import httpx2
import pytest

from runlane.cli import kubernetes_upgrade
from runlane.cli.kubernetes_upgrade import Cluster, Outcome, Plan, run_migrate, upgrade
from runlane.core.errors import Conflict, Unavailable
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.factories import insert_workspace

pytestmark = pytest.mark.integration

RUNNING = {"api": 2, "queue": 1, "app-shop": 3}
STOPPED = dict.fromkeys(RUNNING, 0)


@dataclass
class Site:
    """A release whose pods end after they have been listed once more."""

    database_url: str
    database: str = "outdated"
    after_migration: str = "current"
    replicas: dict[str, int] = field(default_factory=RUNNING.copy)
    pods: set[str] = field(default_factory=lambda: set(RUNNING))
    stuck: set[str] = field(default_factory=set)
    events: list[str] = field(default_factory=list)

    def respond(self, request: httpx2.Request) -> httpx2.Response:
        if request.method == "PATCH":
            name = request.url.path.split("/")[-2]
            self.replicas[name] = json.loads(request.content)["spec"]["replicas"]
            self.events.append(f"{name}={self.replicas[name]} beside {'+'.join(sorted(self.pods))}")
            return httpx2.Response(200)
        assert request.url.params["labelSelector"].endswith("instance=ours")
        if request.url.path.endswith("/deployments"):
            items = [
                {"metadata": pod["metadata"], "spec": {"replicas": count, "template": pod}}
                for name, count in self.replicas.items()
                if (pod := build_pod(name))
            ]
        else:
            items = [*map(build_pod, self.pods), build_pod("upgrade"), build_pod("api", "Failed")]
            self.pods = {name for name in self.pods if self.replicas[name]} | self.stuck
        return httpx2.Response(200, json={"items": items})

    async def migrate(self, options: Sequence[str]) -> Outcome:
        if "--check" not in options:
            self.events.append(f"migrate beside {'+'.join(self.pods) or 'nothing'}")
            self.database = self.after_migration
            return Outcome(0 if self.database == "current" else 1)
        code = {"current": 0, "refused": 5}.get(self.database, 10)
        report = json.dumps({"is_interrupted": self.database == "interrupted"})
        return Outcome(code, report, f"Listed {' '.join(options)}\nerror: The database is {self.database}.")

    async def upgrade(self, backup: str = "point-in-time", **shop: object) -> None:
        processes = {"api": {"replicas": 4}, "app-shop": {"image": "app-shop:new", "replicas": 5} | shop}
        plan = Plan.model_validate({"release": "ours", "backup": backup, "processes": processes})
        transport = httpx2.MockTransport(self.respond)
        async with httpx2.AsyncClient(base_url="https://cluster.test", transport=transport) as client:
            await upgrade(plan, Cluster(client, "default", "ours"), self.migrate, self.database_url)


def build_pod(component: str, phase: str = "Running") -> dict[str, object]:
    containers = [{"name": component, "image": f"{component}:old"}]
    return {
        "metadata": {"name": component, "labels": {"app.kubernetes.io/component": component}},
        "spec": {"containers": containers, "terminationGracePeriodSeconds": 70},
        "status": {"phase": phase},
    }


@pytest.fixture
def site(settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(kubernetes_upgrade, "POLL_S", 0)
    return Site(settings.database_url)


async def test_workers_end_before_the_servers_and_those_before_the_migration(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    await site.upgrade()

    log = capsys.readouterr().err
    assert site.events[:3] == [
        "queue=0 beside api+app-shop+queue",
        "app-shop=0 beside api+app-shop+queue",
        "api=0 beside api",
    ]
    assert site.events[-1] == "migrate beside nothing"
    assert re.search(r"--image=app-shop=app-shop:old\nStopping.*database as of \d{4}-", log, re.DOTALL)


async def test_nothing_stops_without_a_migration(site: Site) -> None:
    site.database = "current"

    await site.upgrade(backup="", image="app-shop:old")

    assert not site.events


async def test_first_installation_needs_no_backup(site: Site) -> None:
    site.replicas = {}

    await site.upgrade(backup="")

    assert not site.events


async def test_refused_check_stops_nothing(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    site.database = "refused"

    with pytest.raises(Conflict, match="Nothing was stopped"):
        await site.upgrade()

    assert not site.events
    assert "The database is refused" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("backup", "shop", "message"),
    [
        ("", {}, "Set upgrade.backup"),
        ("done", {}, "Set upgrade.backup"),
        ("stop", {"image": "app-shop:old"}, "app-shop:old contains the installed version's worker"),
        ("stop", {"workspaces": ["tset"]}, "applications.shop. Workspace 'tset' not found"),
    ],
)
async def test_unprepared_upgrade_stops_nothing(
    site: Site, backup: str, shop: dict[str, object], message: str
) -> None:
    with pytest.raises(Conflict, match=message):
        await site.upgrade(backup, **shop)

    assert not site.events


async def test_application_must_choose_among_several_workspaces(site: Site, pool: Pool) -> None:
    await insert_workspace(pool, "staging")
    with pytest.raises(Conflict, match=r"Set workspaces or allWorkspaces in applications\.shop"):
        await site.upgrade()
    assert not site.events

    await site.upgrade(workspaces=["staging"])

    assert site.database == "current"


async def test_old_image_may_stay_stopped(site: Site) -> None:
    await site.upgrade(image="app-shop:old", replicas=0)

    assert site.database == "current"


async def test_upgrade_pauses_for_a_backup(site: Site) -> None:
    for _ in range(2):
        with pytest.raises(Conflict, match="Make your backup now"):
            await site.upgrade("stop")
    assert (site.replicas, site.database) == (STOPPED, "outdated")

    await site.upgrade("done")

    assert site.database == "current"


@pytest.mark.parametrize(
    ("before", "after"), [(RUNNING, RUNNING), (STOPPED, {"api": 4, "queue": 1, "app-shop": 5})]
)
async def test_old_version_runs_again_after_a_refused_migration(
    site: Site, before: dict[str, int], after: dict[str, int]
) -> None:
    site.replicas = before.copy()
    site.after_migration = "outdated"

    with pytest.raises(Conflict, match="changed nothing"):
        await site.upgrade()

    assert site.replicas == after


async def test_old_version_runs_again_if_a_pod_does_not_stop(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubernetes_upgrade, "STOP_MARGIN_S", -70)
    site.stuck = {"queue"}

    with pytest.raises(Unavailable, match="queue"):
        await site.upgrade()

    assert (site.replicas, site.database) == (RUNNING, "outdated")


async def test_interrupted_migration_stays_stopped_and_is_repeated_without_another_backup(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    site.after_migration = "interrupted"
    with pytest.raises(Conflict, match="stays stopped"):
        await site.upgrade()
    assert site.replicas == STOPPED
    site.after_migration = "current"

    await site.upgrade("stop")

    assert site.database == "current"
    assert capsys.readouterr().err.count("A rollback needs the database as of") == 1


async def test_real_check_reports_what_the_hook_reads(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RUNLANE_DATABASE_URL", settings.database_url)
    monkeypatch.setenv("RUNLANE_DATABASE_SYSTEM_URL", settings.database_system_url)

    check = await run_migrate(["--check", "--json", "--image=pod=shop:v1"])

    assert (check.code, json.loads(check.stdout)["is_interrupted"]) == (0, False)
