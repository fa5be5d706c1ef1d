"""The Helm chart's hook before an upgrade: check, stop the pods, leave room for a backup, and migrate.

It stops nothing if the database needs no migration. Helm starts the new version after the hook has succeeded.
The chart runs it as `python -m runlane.cli.kubernetes_upgrade PLAN`, where PLAN is a `Plan` in JSON.
"""

import asyncio
import os
import ssl
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final, Literal

import asyncpg
import httpx2
import orjson
from pydantic import BaseModel

from runlane.cli.errors import ExitCode
from runlane.cli.output import note
from runlane.core.errors import Conflict, RunlaneError, Unavailable
from runlane.core.processes import python_argv
from runlane.db.connection import open_connection
from runlane.settings import Settings
from runlane.work.credentials import WorkspaceChoice, resolve_choice

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
POLL_S: Final = 1.0
STOP_MARGIN_S: Final = 60.0
"""How long a pod may outlast its grace period before its node is presumed lost."""
_APPLICATION_PREFIX: Final = "app-"
_COMPONENT: Final = "app.kubernetes.io/component"


@dataclass(frozen=True, slots=True)
class Outcome:
    code: int
    stdout: str = ""
    stderr: str = ""


type Migrate = Callable[[Sequence[str]], Awaitable[Outcome]]
"""Runs `runlane admin migrate` with options."""


class Process(BaseModel):
    """A process or an application in the new values."""

    image: str = ""
    replicas: int = 0
    workspaces: tuple[str, ...] = ()
    all_workspaces: bool = False


class Plan(BaseModel):
    release: str
    """The name of the Helm release."""
    backup: Literal["", "stop", "done", "point-in-time"]
    processes: dict[str, Process]
    """By component, such as `api` or `app-shop`."""


class State(Enum):
    CURRENT = auto()
    OUTDATED = auto()
    """The installed version can run."""
    INTERRUPTED = auto()
    """A migration has begun, so no version can run."""
    REFUSED = auto()


@dataclass(frozen=True, slots=True)
class Deployment:
    name: str
    component: str
    image: str
    replicas: int

    @property
    def is_application(self) -> bool:
        return self.component.startswith(_APPLICATION_PREFIX)

    @property
    def is_worker(self) -> bool:
        return self.is_application or self.component in ("queue", "scan")


@dataclass(frozen=True, slots=True)
class Pod:
    name: str
    image: str
    grace_s: int


@dataclass(frozen=True, slots=True)
class Cluster:
    """The Deployments and pods of one Helm release."""

    client: httpx2.AsyncClient
    namespace: str
    release: str

    async def list_deployments(self) -> list[Deployment]:
        return [
            Deployment(
                each["metadata"]["name"],
                each["metadata"]["labels"][_COMPONENT],
                each["spec"]["template"]["spec"]["containers"][0]["image"],
                each["spec"]["replicas"],
            )
            for each in await self._list("apis/apps/v1", "deployments")
        ]

    async def list_pods(self, deployments: Sequence[Deployment]) -> list[Pod]:
        """Return the pods that may still have a process, including those that are terminating."""
        components = {each.component for each in deployments}
        return [
            Pod(
                each["metadata"]["name"],
                # An admission controller may have put a sidecar first.
                next(one["image"] for one in each["spec"]["containers"] if one["name"] == component),
                each["spec"]["terminationGracePeriodSeconds"],
            )
            for each in await self._list("api/v1", "pods")
            if (component := each["metadata"]["labels"].get(_COMPONENT)) in components
            and each["status"]["phase"] not in ("Succeeded", "Failed")
        ]

    async def scale(self, deployment: Deployment, replicas: int) -> None:
        response = await self.client.patch(
            f"apis/apps/v1/namespaces/{self.namespace}/deployments/{deployment.name}/scale",
            content=orjson.dumps({"spec": {"replicas": replicas}}),
            headers={"Content-Type": "application/merge-patch+json"},
        )
        response.raise_for_status()

    async def stop(self, deployments: Sequence[Deployment]) -> None:
        """Scale Deployments to zero, and wait until their pods have ended.

        Raises:
            Unavailable: A pod has outlasted its grace period.
        """
        for deployment in deployments:
            await self.scale(deployment, 0)
        began = time.monotonic()
        while pods := await self.list_pods(deployments):
            if late := [
                each.name for each in pods if time.monotonic() - began > each.grace_s + STOP_MARGIN_S
            ]:
                raise Unavailable(f"These pods did not stop: {', '.join(late)}. Check their nodes.")
            await asyncio.sleep(POLL_S)

    async def _list(self, group: str, kind: str) -> list[dict[str, Any]]:
        selector = f"app.kubernetes.io/name=runlane,app.kubernetes.io/instance={self.release}"
        response = await self.client.get(
            f"{group}/namespaces/{self.namespace}/{kind}", params={"labelSelector": selector}
        )
        return list(response.raise_for_status().json()["items"])


async def upgrade(plan: Plan, cluster: Cluster, migrate: Migrate, database_url: str) -> None:
    """Stop the installed version and migrate its database, if the new version needs that. Idempotent.

    Raises:
        Conflict: The upgrade must not go on. The message says whether the installed version is running.
    """
    state = await _read_state(migrate)
    deployments = await cluster.list_deployments()
    if state is State.REFUSED:
        raise Conflict("The database cannot be upgraded, for the reason above. Nothing was stopped.")
    if state is State.CURRENT or not deployments:
        note("Nothing has to stop.")
        return

    pods = await cluster.list_pods([each for each in deployments if each.is_application])
    releases = await migrate(["--check", *(f"--image={each.name}={each.image}" for each in pods)])
    _relay(releases.stderr.partition("error: ")[0])  # Its closing advice is to migrate by hand.
    problems = _find_old_images(plan, deployments) + await _find_unclear_workspaces(plan, database_url)
    if state is State.OUTDATED:
        problems += _find_missing_backup(plan, is_running=bool(await cluster.list_pods(deployments)))
    if problems:
        raise Conflict(
            "\n- ".join(["This upgrade needs a stop and a migration. Nothing was stopped.", *problems])
        )

    try:
        note("Stopping the workers, which first finish their running tasks and steps…")
        # Until then, they need the API and the gateway.
        await cluster.stop([each for each in deployments if each.is_worker])
        await cluster.stop(deployments)
        if state is State.OUTDATED:
            note(
                f"Runlane has stopped. A rollback needs the database as of {await _read_clock(database_url)}."
            )
    except Exception:
        if state is State.OUTDATED:
            await _start_again(plan, cluster, deployments)
        raise
    if state is State.OUTDATED and plan.backup == "stop":
        raise Conflict(
            "Make your backup now, and then repeat `helm upgrade` with --set upgrade.backup=done. "
            "To start the installed version again instead, run `helm rollback` with its revision."
        )

    if not (await migrate([])).code:
        return
    if await _read_state(migrate) is State.OUTDATED:
        await _start_again(plan, cluster, deployments)
        raise Conflict("The migration failed for the reason above, and changed nothing.")
    raise Conflict(
        "The migration did not finish, so Runlane stays stopped. Remove the cause above and repeat "
        "`helm upgrade`, or restore your backup."
    )


async def _read_state(migrate: Migrate) -> State:
    check = await migrate(["--check", "--json"])
    if not check.code:
        return State.CURRENT
    if check.code != ExitCode.CHECK_FAILED:
        _relay(check.stdout + check.stderr)
        return State.REFUSED
    return State.INTERRUPTED if orjson.loads(check.stdout)["is_interrupted"] else State.OUTDATED


def _relay(output: str) -> None:
    for line in output.splitlines():
        note(line)


def _find_old_images(plan: Plan, deployments: Sequence[Deployment]) -> list[str]:
    installed = {each.image for each in deployments if each.is_application}
    return [
        f"{process.image} contains the installed version's worker. Rebuild it with the new wheels and the "
        f"same APP_RELEASE, and put its new tag into {_name_entry(component)}.image. To leave it stopped "
        "for now, set its replicas to 0."
        for component, process in plan.processes.items()
        if component.startswith(_APPLICATION_PREFIX) and process.replicas and process.image in installed
    ]


async def _find_unclear_workspaces(plan: Plan, database_url: str) -> list[str]:
    """The credentials are set up after the migration, when a refusal would leave everything stopped."""
    problems = []
    # An empty database gets its workspace from the chart.
    with suppress(asyncpg.UndefinedTableError):
        async with open_connection(database_url) as conn, conn.transaction(readonly=True):
            for component, process in plan.processes.items():
                if not component.startswith(_APPLICATION_PREFIX):
                    continue
                try:
                    await resolve_choice(conn, WorkspaceChoice(process.workspaces, process.all_workspaces))
                except RunlaneError as error:
                    reason = error.detail if process.workspaces else "There are several workspaces."
                    problems.append(f"Set workspaces or allWorkspaces in {_name_entry(component)}. {reason}")
    return problems


def _find_missing_backup(plan: Plan, *, is_running: bool) -> list[str]:
    # A backup of a running installation lacks its last changes, and `done` may be left from the last upgrade.
    if plan.backup and not (plan.backup == "done" and is_running):
        return []
    return [
        "A rollback needs a backup of the stopped installation. Set upgrade.backup to `stop` to make one, "
        "or to `point-in-time` if you can recover PostgreSQL to any point in time."
    ]


def _name_entry(component: str) -> str:
    return f"applications.{component.removeprefix(_APPLICATION_PREFIX)}"


async def _read_clock(database_url: str) -> str:
    async with open_connection(database_url) as conn:
        return str(await conn.fetchval("SELECT clock_timestamp()::text"))


async def _start_again(plan: Plan, cluster: Cluster, deployments: Sequence[Deployment]) -> None:
    for deployment in deployments:
        # If an earlier attempt has stopped it, only the values still tell its size.
        planned = plan.processes.get(deployment.component, Process())
        await cluster.scale(deployment, deployment.replicas or planned.replicas or 1)
    note("The installed version is starting again.")


async def run_migrate(options: Sequence[str]) -> Outcome:
    """Capture the output of a check. A migration writes its progress to this process's log instead."""
    argv = python_argv("runlane.cli", "admin", "migrate", *options)
    pipe = asyncio.subprocess.PIPE if "--check" in options else None
    process = await asyncio.create_subprocess_exec(*argv, stdout=pipe, stderr=pipe)
    stdout, stderr = await process.communicate()
    return Outcome(await process.wait(), (stdout or b"").decode(), (stderr or b"").decode())


def _authorize(request: httpx2.Request) -> httpx2.Request:
    # The kubelet replaces the token, which a long drain can outlast.
    request.headers["Authorization"] = f"Bearer {(SERVICE_ACCOUNT / 'token').read_text().strip()}"
    return request


async def _upgrade_own_cluster(plan: Plan) -> None:
    server = httpx2.URL(
        scheme="https",
        host=os.environ["KUBERNETES_SERVICE_HOST"],
        port=int(os.environ["KUBERNETES_SERVICE_PORT"]),
    )
    trust = ssl.create_default_context(cafile=SERVICE_ACCOUNT / "ca.crt")
    # The authorities of some managed clusters lack an extension that strict verification requires.
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
    async with httpx2.AsyncClient(
        base_url=server, auth=_authorize, verify=trust, trust_env=False, timeout=30
    ) as client:
        cluster = Cluster(client, (SERVICE_ACCOUNT / "namespace").read_text(), plan.release)
        await upgrade(plan, cluster, run_migrate, Settings.load().database_url)


def main() -> None:
    try:
        asyncio.run(_upgrade_own_cluster(Plan.model_validate_json(sys.argv[1])))
    except RunlaneError as error:
        sys.exit(f"error: {error.detail}")
    except httpx2.HTTPError as error:
        sys.exit(f"error: A request to Kubernetes failed: {error!r}. Repeat `helm upgrade`.")


if __name__ == "__main__":
    main()
