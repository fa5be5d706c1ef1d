"""A queue worker without a process, whose release the API deploys at once."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from uuid import UUID

from runlane.db.connection import Connection
from runlane.registry.releases.registrations import Admissions, try_out
from runlane.work import release_workers
from runlane.work.release_workers import LoadedCode, Standing
from runlane.work.runner.process import Program
from runlane_sdk._transport.protocol import TaskTypes, WorkflowSpec


@dataclass(frozen=True)
class FakeWorker:
    """The caller of each method owns the transaction, which needs the system role."""

    worker: str
    application: str
    revision: str
    modules: Sequence[str]
    workflows: Sequence[WorkflowSpec]
    tasks: Mapping[str, TaskTypes] = field(default_factory=dict)
    scope: Sequence[UUID] | None = None
    is_unnamed: bool = False

    @property
    def _program(self) -> Program:
        return Program(
            None,
            tuple(self.modules),
            workflows=tuple(self.workflows),
            types=self.tasks,
            application=self.application,
            is_unnamed=self.is_unnamed,
            revision=self.revision,
        )

    async def check(self, conn: Connection) -> None:
        await try_out(conn, self._program, self.scope, "runlane_system")

    async def renew(self, conn: Connection, *, is_forced: bool = False) -> list[Standing]:
        code: LoadedCode = self._program.describe()
        await release_workers.announce(conn, self.worker, code, self.scope, is_forced=is_forced)
        await Admissions().admit(conn, self.worker)
        assert await release_workers.is_admitted(conn, self.worker)
        return await release_workers.list_standings(conn, self.worker)

    async def take_over(self, conn: Connection) -> None:
        await self.renew(conn, is_forced=True)

    async def stop(self, conn: Connection) -> None:
        await release_workers.withdraw(conn, self.worker)
