"""The worker's implementation of `context.call` and `context.commit`, which work item handlers invoke.

The worker's database role may see several workspaces, and arguments come from a process that handles
untrusted input. Every query must therefore be limited to the context's `workspace_id`.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from uuid import UUID

from runlane.db.connection import Connection, Pool
from runlane.work.chains import NEW_CHAIN, Chain
from runlane_sdk.effects import AttemptEffects, FollowUp, FollowUpOptions, Function, Writer
from runlane_sdk.errors import PermanentError
from runlane_sdk.kinds import Payload, WorkKind


@dataclass(frozen=True, slots=True)
class CallContext:
    """The context passed to a function that the queue worker runs at a handler's request.

    It holds a database pool and the ids of the handler's workspace and work item.
    """

    pool: Pool
    workspace_id: UUID
    item_id: UUID
    chain: Chain = NEW_CHAIN


@dataclass(frozen=True, slots=True)
class CommitContext:
    """The context for database writes that run in the transaction that completes a work item.

    The transaction may be retried, so code that uses this context must have no effects other than SQL.
    """

    conn: Connection
    workspace_id: UUID
    item_id: UUID
    effects: AttemptEffects

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: FollowUpOptions = FollowUpOptions(),  # noqa: B008  # frozen
    ) -> FollowUp:
        """Enqueue a new work item in the transaction that completes the current item."""
        return self.effects.follow_up(kind, payload, after, options)


class WorkerFunctions:
    """A registry of the functions that a queue worker runs on behalf of work item handlers.

    There are two sorts. A function requested with `context.call` runs immediately. A database write (a
    writer) requested with `context.commit` runs when the work item completes.
    """

    def __init__(self) -> None:
        self._functions: dict[str, Callable[[CallContext, str], Awaitable[str]]] = {}
        self._writers: dict[str, Callable[[CommitContext, str], Awaitable[object]]] = {}

    def add_function[ArgsT, ResultT](
        self, function: Function[ArgsT, ResultT], run: Callable[[CallContext, ArgsT], Awaitable[ResultT]]
    ) -> None:
        """Register `run` as the implementation of a function that handlers invoke with `context.call`.

        `run` executes on the queue worker's event loop, so it must not block.
        """

        async def call(context: CallContext, args: str) -> str:
            return function.result.encode(await run(context, function.args.decode(args)))

        self._functions[function.name] = call

    def add_writer[ArgsT](
        self, writer: Writer[ArgsT], run: Callable[[CommitContext, ArgsT], Awaitable[object]]
    ) -> None:
        """Register the implementation of a database write that handlers request through `context.commit`."""
        self._writers[writer.name] = lambda context, args: run(context, writer.args.decode(args))

    async def call(self, context: CallContext, name: str, args: str) -> str:
        """Run a registered function for a handler. Its arguments and result are JSON text."""
        if name not in self._functions:
            raise PermanentError(
                f"A task called the function {name!r}, but the queue worker has no function of that name.",
                code="work.unknown_function",
            )
        return await self._functions[name](context, args)

    async def write(self, context: CommitContext, name: str, args: str) -> None:
        """Run a registered database write. Its arguments are JSON text."""
        if name not in self._writers:
            detail = (
                f"The handler requested an unknown database write {name!r:.200}. Create each Statement when "
                "its module is imported."
            )
            raise PermanentError(detail, code="work.unknown_writer")
        await self._writers[name](context, args)
