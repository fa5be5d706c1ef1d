"""The `@task` decorator, which turns an ordinary function into a kind of work item and its handler."""

import asyncio
import inspect
import json
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, cached_property, update_wrapper
from types import GenericAlias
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
from uuid import UUID

from pydantic import Field, PydanticUserError, ValidationError, create_model

from runlane_sdk.annotations import build_schema, digest_schemas
from runlane_sdk.client import QUEUE_OVERRIDES, Client, EnqueueOptions, ItemHandle, Queue
from runlane_sdk.effects import Codec, FollowUp, FollowUpOptions
from runlane_sdk.errors import InvalidInput
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.handlers import HandlerContext, WorkHandler, current_context
from runlane_sdk.identity import get_import_path, identify
from runlane_sdk.kinds import MAX_NAME_LENGTH, Limit, OpenPayload, Payload, WorkKind
from runlane_sdk.round_trip import as_stored, require_unchanged
from runlane_sdk.steps import read_element
from runlane_sdk.untyped import Untyped, add_tags, is_json_type

P = ParamSpec("P")
ReturnT_co = TypeVar("ReturnT_co", covariant=True)
T = TypeVar("T")

_default_client: Final = cache(Client)


def get_default_client() -> Client:
    """Return the process's shared client. One made in a test may lack a connection, so is not kept."""
    return Client() if QUEUE_OVERRIDES else _default_client()


class KindOptions(TypedDict, total=False):
    """The options of the `@task` decorator; see `WorkKind`. `name` defaults to `module.function`."""

    name: str
    queue: str
    priority: int
    lease: timedelta
    timeout: timedelta
    max_attempts: int
    retry_on: type[Exception] | tuple[type[Exception], ...]
    """Exceptions to retry besides the transient ones. Defaults to all if `max_attempts` is given."""
    backoff: timedelta
    concurrency: int
    rate: str
    per: str
    ordered: bool
    limits: Limit | Sequence[Limit]
    cron: str
    time_zone: str
    on: str | EventFilter | tuple[str | EventFilter, ...]
    workspace: str


class Task(WorkHandler[Payload], Generic[P, ReturnT_co]):
    """A function that can run in the background. Calling it directly runs it in this process."""

    def __init__(self, function: Callable[P, ReturnT_co], options: KindOptions) -> None:
        if not hasattr(function, "__qualname__"):
            detail = f"A {type(function).__name__} object cannot be a task. Call it from a function instead."
            raise InvalidInput(detail, code="kind.handler")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidInput(
                f"Task {function.__name__} is a generator function. A task must return, not yield.",
                code="kind.handler",
            )
        try:
            hints = get_type_hints(function, include_extras=True)
        except NameError as error:
            raise InvalidInput(
                f"Task {function.__name__} is annotated with {error.name}, which is needed at run time to "
                "convert values. Define or import it above the task, and not under `if TYPE_CHECKING`.",
                code="kind.contract",
            ) from None
        self._function = function
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters.values()
        self._var_keyword = next((each.name for each in parameters if each.kind is each.VAR_KEYWORD), "")
        self.parameters: dict[str, Any] = {
            each.name: hints.get(each.name, Any) for each in parameters if each.name != self._var_keyword
        }
        self.return_type: Any = hints.get("return", Any)
        self.takes_any_keyword = bool(self._var_keyword)
        self._is_result_typed = "return" in hints
        self._result = Codec[Any](hints.get("return", Untyped))
        self._first_hint = hints.get(next(iter(self._signature.parameters), ""), Any)
        self._first_codec = Codec[Any](self._first_hint)
        self._client: Client | None = None
        self._options: EnqueueOptions = {}
        settings: dict[str, Any] = {"function": identify(function), **options}
        if not is_json_type(hints.get("return")):
            settings["result_type"] = inspect.formatannotation(hints["return"])[:MAX_NAME_LENGTH]
        if "name" not in options:
            settings["name"] = _default_name(function)
        settings |= {name: _as_tuple(options.get(name, ())) for name in ("on", "limits")}
        self.retry_on = _as_tuple(settings.pop("retry_on", Exception if "max_attempts" in options else ()))
        if not all(isinstance(each, type) and issubclass(each, Exception) for each in self.retry_on):
            detail = f"Task {function.__name__} has retry_on={self.retry_on}. Pass exception classes."
            raise InvalidInput(detail, code="kind.contract")
        payload = _payload_class(function.__name__, self._signature, hints)
        super().__init__(WorkKind(payload=payload, **settings), self._run)
        update_wrapper(self, function, updated=())

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> ReturnT_co:
        return self._function(*args, **kwargs)

    @cached_property
    def signature(self) -> str:
        try:
            return digest_schemas(self.kind.payload_schema, build_schema(self.return_type))
        except PydanticUserError:
            detail = (
                f"Task {self.kind.name} has a parameter or result that JSON cannot carry. Annotate it with "
                "a pydantic model, a dataclass or a standard type."
            )
            raise InvalidInput(detail, code="kind.contract") from None

    def __reduce__(self) -> str:
        """Pickle by name, like a function, so that a process pool can call the task."""
        return self._function.__qualname__

    def using(self, client: Client | None = None, **options: Unpack[EnqueueOptions]) -> Self:
        """Return a copy of this task that is enqueued through `client` with `options`, such as a delay."""
        configured = object.__new__(type(self))  # `copy` would follow `__reduce__`.
        vars(configured).update(vars(self))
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
            ApiError: The API is unreachable, no worker has ever loaded this task (`kind.unknown`), or the
                workers have another function under its name (`kind.mismatch`).
        """
        return self.prepare(*args, **kwargs)()

    @overload
    async def aenqueue(
        self: "Task[P, Coroutine[Any, Any, T]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> ItemHandle[T]: ...
    @overload
    async def aenqueue(self: "Task[P, T]", /, *args: P.args, **kwargs: P.kwargs) -> ItemHandle[T]: ...
    async def aenqueue(self, /, *args: Any, **kwargs: Any) -> ItemHandle[Any]:
        """The async form of `enqueue`."""
        return await asyncio.to_thread(self.prepare(*args, **kwargs))

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Callable[[], ItemHandle[Any]]:
        """Validate and copy the arguments now, and return a function that enqueues them, for `on_commit`."""
        payload = self.kind.dump(self._payload(args, kwargs))
        return lambda: self._enqueue([payload])[0]

    def map(self, *iterables: Iterable[object]) -> list[ItemHandle[Any]]:
        """Enqueue the calls that the built-in `map` would make, up to 1,000 per request."""
        calls = zip(*iterables, strict=True)
        return self._enqueue([self.kind.dump(self._payload(args, {})) for args in calls])

    def _enqueue(self, payloads: Sequence[object]) -> list[ItemHandle[Any]]:
        handles = self._queue.enqueue_items(self, payloads, **self._options)
        return [replace(each, _codec=self._result) for each in handles]

    def item(self, item_id: UUID | str) -> ItemHandle[Any]:
        """Return the handle of an item of this task that was enqueued earlier."""
        return ItemHandle(UUID(str(item_id)), self._queue, self._result)

    @overload
    def results(self: "Task[P, Coroutine[Any, Any, T]]") -> list[T]: ...
    @overload
    def results(self: "Task[P, T]") -> list[T]: ...
    def results(self) -> list[Any]:
        """Return this task's results among the running item's dependencies, in the order of its `after`."""
        return [self._result.decode(json.dumps(each)) for each in current_context().results(self.kind.name)]

    @property
    def _queue(self) -> Queue:
        return QUEUE_OVERRIDES[-1] if QUEUE_OVERRIDES else self._client or _default_client()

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
        text = super().encode_result(value if self._is_result_typed else add_tags(value))
        try:
            received = self._result.decode(as_stored(text))
        except (ValidationError, PydanticUserError):  # `ItemHandle.result` reports the wrong annotation.
            return text
        require_unchanged(value, received, "result")
        return text

    def decode_result(self, text: str) -> Any:
        return self._result.decode(text)

    def _payload(self, args: Sequence[object], kwargs: dict[str, Any]) -> Payload:
        values = self._signature.bind(*args, **kwargs).arguments
        # `**kwargs` are stored like named arguments, so a later version can give them parameters.
        extra = values.pop(self._var_keyword, {})
        try:
            return self.kind.payload.model_validate(dict(**values, **extra))
        except ValidationError as error:
            raise InvalidInput.from_validation(
                error, f"Invalid arguments for {self.kind.name}.", "work.payload"
            ) from None

    def _run(self, context: HandlerContext[Payload]) -> object:
        call, payload = self._signature.bind_partial(), context.item.payload
        for name in self._signature.parameters:
            is_extra = name == self._var_keyword
            call.arguments[name] = payload.model_extra if is_extra else getattr(payload, f"arg_{name}")
        if context.item.has_typed_element:
            first = next(iter(call.arguments))
            # The annotation has already converted the element's JSON, which is left if this fails.
            with suppress(*(() if self._first_hint is Any else (ValidationError, InvalidInput))):
                call.arguments[first] = self._first_codec.convert(read_element())
        return self._function(*call.args, **call.kwargs)


def _default_name(function: Callable[..., Any]) -> str:
    path = get_import_path(function)
    if "<" in path or inspect.ismethod(function):
        raise InvalidInput(
            f"Task {path} is a nested function, lambda or bound method, so other tasks could have the same "
            "import path. Give it a unique name with @task(name=…).",
            code="kind.contract",
        )
    return path


def _as_tuple(value: object) -> tuple[Any, ...]:
    return tuple(value) if isinstance(value, list | tuple) else (value,)


def _payload_class(name: str, signature: inspect.Signature, hints: dict[str, Any]) -> type[Payload]:
    fields: dict[str, Any] = {}
    base = Payload
    for parameter in signature.parameters.values():
        hint = hints.get(parameter.name, Untyped)
        default: Any = ... if parameter.default is parameter.empty else parameter.default
        if parameter.kind is parameter.VAR_KEYWORD:
            base, fields["__pydantic_extra__"] = OpenPayload, GenericAlias(dict, (str, hint))
            continue
        if parameter.kind is parameter.VAR_POSITIONAL:
            hint, default = GenericAlias(tuple, (hint, ...)), ()
        # The prefix allows parameter names that pydantic reserves, such as `json` and `schema`.
        fields[f"arg_{parameter.name}"] = hint, Field(default, alias=parameter.name)
    return create_model(name, __base__=base, **fields)


@overload
def task(function: Callable[P, T], /) -> Task[P, T]: ...
@overload
def task(**options: Unpack[KindOptions]) -> Callable[[Callable[P, T]], Task[P, T]]: ...
def task(function: Callable[..., Any] | None = None, /, **options: Unpack[KindOptions]) -> Any:
    """Declare a sync or async function as a task. Its parameters are the payload; its return value is stored.

    Raises:
        InvalidInput: An option is invalid (`kind.contract`), or the function yields (`kind.handler`).
    """
    if unknown := options.keys() - KindOptions.__annotations__.keys():
        detail = f"@task has no option {min(unknown)}=. Use one of: {', '.join(KindOptions.__annotations__)}."
        raise InvalidInput(detail, code="kind.contract")
    if function is None:
        return lambda function: Task(function, options)
    return Task(function, options)
