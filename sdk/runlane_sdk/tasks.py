"""The `@task` decorator, which turns an ordinary function into a kind of work item and its handler."""

import inspect
from collections.abc import Callable, Coroutine, Sequence
from copy import copy
from datetime import timedelta
from functools import cache, update_wrapper
from typing import (
    Any,
    Final,
    Generic,
    ParamSpec,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    get_type_hints,
    overload,
)

from pydantic import Field, PydanticUserError, ValidationError, create_model

from runlane_sdk.client import Client, EnqueueOptions, ItemHandle, Queue
from runlane_sdk.effects import Codec, FollowUp, FollowUpOptions
from runlane_sdk.errors import InvalidInput
from runlane_sdk.handlers import HandlerContext, WorkHandler, current_context
from runlane_sdk.kinds import ClaimLane, Payload, WorkKind
from runlane_sdk.round_trip import as_stored, require_unchanged

P = ParamSpec("P")
ReturnT_co = TypeVar("ReturnT_co", covariant=True)
T = TypeVar("T")

QUEUE_OVERRIDES: Final[list[Queue]] = []
"""The test helper adds a queue here, which then receives all items."""

_default_client: Final = cache(Client)


class KindOptions(TypedDict, total=False):
    """The options of the `@task` decorator. `name` defaults to the decorated function's name."""

    name: str
    lane: ClaimLane
    priority: int
    lease: timedelta
    timeout: timedelta
    max_attempts: int


class Task(WorkHandler[Payload], Generic[P, ReturnT_co]):
    """A function that can run in the background. Calling it directly runs it in this process."""

    def __init__(self, function: Callable[P, ReturnT_co], options: KindOptions) -> None:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidInput(
                f"Task {function.__name__} is a generator function. A task must return, not yield.",
                code="kind.handler",
            )
        hints = get_type_hints(function, include_extras=True)
        self._function = function
        self._signature = inspect.signature(function)
        self._result = Codec[Any](hints.get("return", Any))
        self._client: Client | None = None
        self._options: EnqueueOptions = {}
        settings: dict[str, Any] = {"name": function.__name__, **options}
        payload = _payload_class(function.__name__, self._signature, hints)
        super().__init__(WorkKind(payload=payload, **settings), self._run)
        update_wrapper(self, function, updated=())

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> ReturnT_co:
        return self._function(*args, **kwargs)

    def using(self, client: Client | None = None, **options: Unpack[EnqueueOptions]) -> Self:
        """Return a copy of this task that is enqueued through `client` with `options`, such as a delay."""
        configured = copy(self)
        configured._client = client or self._client
        configured._options = self._options | options
        return configured

    @overload
    def enqueue(
        self: "Task[P, Coroutine[Any, Any, T]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> ItemHandle[T]: ...
    @overload
    def enqueue(self: "Task[P, T]", /, *args: P.args, **kwargs: P.kwargs) -> ItemHandle[T]: ...
    def enqueue(self, /, *args: Any, **kwargs: Any) -> ItemHandle[Any]:
        """Enqueue a call of this task, and return a handle to its result.

        Inside a task, the item is created in that task's workspace; see `Client`.

        Raises:
            InvalidInput: An argument does not match its annotation or would arrive changed (`work.payload`).
            ApiError: The API is unreachable, or no worker has ever loaded this task (`kind.unknown`).
        """
        payload = self._payload(args, kwargs)
        queue = QUEUE_OVERRIDES[-1] if QUEUE_OVERRIDES else self._client or _default_client()
        return ItemHandle(queue.enqueue(self, payload, **self._options).id, queue, self._result)

    def follow_up(self, /, *args: P.args, **kwargs: P.kwargs) -> FollowUp:
        """Schedule this task to run after the currently running task has succeeded.

        Call this only from inside a task or handler. The new work item is enqueued in the transaction that
        completes the current one, so it is never lost or duplicated.
        """
        options: dict[str, Any] = dict(self._options)
        after = [each.id if isinstance(each, ItemHandle) else each for each in options.pop("after", ())]
        return current_context().follow_up(
            self.kind, self._payload(args, kwargs), after=after, options=FollowUpOptions(**options)
        )

    def encode_result(self, value: object) -> str:
        """Also refuse a value that `ItemHandle.result` would return changed."""
        text = super().encode_result(value)
        try:
            received = self._result.decode(as_stored(text))
        except (ValidationError, PydanticUserError):  # `ItemHandle.result` reports the wrong annotation.
            return text
        require_unchanged(value, received, "result")
        return text

    def _payload(self, args: Sequence[object], kwargs: dict[str, Any]) -> Payload:
        try:
            return self.kind.payload.model_validate(self._signature.bind(*args, **kwargs).arguments)
        except ValidationError as error:
            raise InvalidInput.from_validation(
                error, f"Invalid arguments for {self.kind.name}.", "work.payload"
            ) from None

    def _run(self, context: HandlerContext[Payload]) -> object:
        call = self._signature.bind_partial()
        call.arguments.update(
            {name: getattr(context.item.payload, f"arg_{name}") for name in self._signature.parameters}
        )
        return self._function(*call.args, **call.kwargs)


def _payload_class(name: str, signature: inspect.Signature, hints: dict[str, Any]) -> type[Payload]:
    fields: dict[str, Any] = {}
    for parameter in signature.parameters.values():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            detail = f"Task {name} cannot have the parameter {parameter}. Use a list or dict instead."
            raise InvalidInput(detail, code="kind.handler")
        default = ... if parameter.default is parameter.empty else parameter.default
        # The prefix allows parameter names that pydantic reserves, such as `json` and `schema`.
        fields[f"arg_{parameter.name}"] = (
            hints.get(parameter.name, Any),
            Field(default, alias=parameter.name),
        )
    return create_model(name, __base__=Payload, **fields)


@overload
def task(function: Callable[P, T], /) -> Task[P, T]: ...
@overload
def task(**options: Unpack[KindOptions]) -> Callable[[Callable[P, T]], Task[P, T]]: ...
def task(function: Callable[..., Any] | None = None, /, **options: Unpack[KindOptions]) -> Any:
    """Declare a sync or async function as a task. Its parameters are the payload; its return value is stored.

    Raises:
        InvalidInput: An option is invalid (`kind.contract`), or the function is variadic (`kind.handler`).
    """
    if function is None:
        return lambda function: Task(function, options)
    return Task(function, options)
