"""Finds out which attempt of a shared process each thread, subprocess and line of output belongs to.

Python passes context variables on to asyncio tasks, but not to threads or subprocesses, and has no hook for
their start. So `install` wraps the few functions of the standard library that start them, as tracing
libraries do. It also refuses the calls that would change the process under the other attempts.
"""

import asyncio
import contextlib
import importlib
import inspect
import multiprocessing.util
import os
import random
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from multiprocessing.pool import ApplyResult
from multiprocessing.process import BaseProcess
from typing import Any, Final, NoReturn, Protocol
from weakref import WeakSet

from runlane_sdk._discovery import is_importing
from runlane_sdk.runner.leftovers import Scheduled, serves_process

_STANDARD_OUTPUTS: Final = {"stdout": 1, "stderr": 2}
_DEFAULT_STACK_BYTES: Final = 8 * 1024 * 1024
_MAX_READ_BYTES: Final = 64 * 1024
_ANYIO_BACKEND: Final = "anyio._backends._asyncio"
_POPEN: Final = inspect.signature(subprocess.Popen)
_SPAWN_EVENTS: Final = frozenset({"os.fork", "os.forkpty", "os.posix_spawn", "os.system"})
_WATCHED_EVENTS: Final = _SPAWN_EVENTS | {"os.chdir", "os.putenv", "os.unsetenv"}


class Belongings:
    """What one attempt has started."""

    def __init__(self) -> None:
        self.tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.scheduled = Scheduled()
        self.threads: list[threading.Thread] = []
        self.futures: WeakSet[Future[Any]] = WeakSet()
        """Work in thread and process pools, which may belong to the whole process."""
        self.pool_results: WeakSet[ApplyResult[Any]] = WeakSet()
        """The same for the pools of `multiprocessing`."""
        self.subprocesses: list[subprocess.Popen[Any]] = []
        self.processes: WeakSet[BaseProcess] = WeakSet()
        self.has_spawned = False
        """Whether it has started any process, including those that are not listed here."""


class Owner(Protocol):
    """An attempt in a shared process."""

    belongings: Belongings

    @property
    def is_running(self) -> bool: ...

    def write_output(self, data: bytes) -> None: ...

    def use_thread(self) -> AbstractContextManager[None]:
        """Make the current thread work for this attempt."""

    def refuse(self, call: str) -> NoReturn:
        """Stop this attempt, so that it can be repeated in a process of its own."""


OWNER: Final = ContextVar[Owner | None]("runlane_owner", default=None)


HELPER_PIDS: Final[set[int]] = set()
"""Processes that `multiprocessing` has started as new programs, such as its resource tracker."""


def _find_owner() -> Owner | None:
    owner = OWNER.get()
    return owner if owner and owner.is_running else None


@contextmanager
def disown() -> Iterator[None]:
    """Make what is started in this block belong to no attempt."""
    token = OWNER.set(None)
    try:
        yield
    finally:
        OWNER.reset(token)


def install() -> None:
    """Start tracking. Call this once, after the application has been imported."""
    _wrap(threading.Thread, "start", _start_thread)
    _wrap(ThreadPoolExecutor, "submit", _submit)
    _wrap(ProcessPoolExecutor, "submit", _submit_to_process)
    _wrap(Future, "__init__", _create_future)
    _wrap(ApplyResult, "__init__", _create_pool_result)
    _track_anyio()
    _wrap(subprocess.Popen, "__init__", _create_subprocess)
    _wrap(os, "system", _run_command)
    _wrap(BaseProcess, "start", _start_process)
    _track_helpers()
    # Log handlers keep references to these streams, so the objects must stay the same.
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream:
            _wrap(stream.buffer, "write", _write)
    _wrap(random, "seed", partial(_refuse, "random.seed"))
    if numpy_random := sys.modules.get("numpy.random"):
        _wrap(numpy_random, "seed", partial(_refuse, "numpy.random.seed"))
    _wrap(signal, "alarm", partial(_refuse, "signal.alarm"))
    _wrap(signal, "setitimer", partial(_refuse, "signal.setitimer"))
    _wrap(contextlib.redirect_stdout, "__enter__", partial(_refuse, "contextlib.redirect_stdout"))
    _wrap(contextlib.redirect_stderr, "__enter__", partial(_refuse, "contextlib.redirect_stderr"))
    sys.addaudithook(_audit)


def _wrap(holder: object, name: str, replacement: Callable[..., Any]) -> None:
    """Call `replacement` instead of a function whenever an attempt calls it."""
    original = getattr(holder, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        if (owner := _find_owner()) is None:
            return original(*args, **kwargs)
        return replacement(owner, original, *args, **kwargs)

    setattr(holder, name, call)


def _start_thread(owner: Owner, start: Callable[..., None], thread: threading.Thread) -> None:
    _allow_another_stack()
    if not (serves_process(thread) or type(thread).__module__ == _ANYIO_BACKEND):
        thread.run = partial(_run_for, owner, thread.run)  # type: ignore[method-assign]
        threads = owner.belongings.threads
        threads[:] = [each for each in threads if each.ident is None or each.is_alive()]
        threads.append(thread)
    start(thread)


def _submit(
    owner: Owner,
    submit: Callable[..., Future[Any]],
    pool: ThreadPoolExecutor,
    function: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Future[Any]:
    _allow_another_stack()
    with disown():  # The pool's threads work for one attempt after another.
        future = submit(pool, partial(_run_for, owner, partial(function, *args, **kwargs)))
    owner.belongings.futures.add(future)
    return future


def _submit_to_process(owner: Owner, submit: Callable[..., Future[Any]], *args: Any, **kwargs: Any) -> Any:
    with disown():  # The pool starts its processes and its thread when it first needs them.
        future = submit(*args, **kwargs)
    owner.belongings.futures.add(future)
    return future


def _track_anyio() -> None:
    """Track calls in AnyIO's own thread pool, which Starlette and many other libraries use."""
    with suppress(ImportError, AttributeError):
        backend = importlib.import_module(_ANYIO_BACKEND).AsyncIOBackend
        run = backend.run_sync_in_worker_thread

        def run_tracked(function: Callable[..., Any], args: tuple[Any, ...], *rest: Any, **named: Any) -> Any:
            if owner := _find_owner():
                function, args = _run_for, (owner, partial(function, *args))
            return run(function, args, *rest, **named)

        backend.run_sync_in_worker_thread = staticmethod(run_tracked)


def _run_for(owner: Owner, function: Callable[[], Any]) -> Any:
    with owner.use_thread():
        return function()


def _create_future(owner: Owner, create: Callable[..., None], future: Future[Any]) -> None:
    create(future)
    owner.belongings.futures.add(future)


def _create_pool_result(owner: Owner, create: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    create(*args, **kwargs)
    owner.belongings.pool_results.add(args[0])


class _StackAllowance:
    """Raises the memory limit for each thread. Linux counts all of a stack, though little of it is used."""

    def __init__(self) -> None:
        self._threads = threading.active_count()

    def __call__(self) -> None:
        if (new := threading.active_count() + 1 - self._threads) <= 0:
            return
        self._threads += new
        soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
        stack = threading.stack_size() or max(
            resource.getrlimit(resource.RLIMIT_STACK)[0], _DEFAULT_STACK_BYTES
        )
        if soft != resource.RLIM_INFINITY:
            with suppress(ValueError):  # The hard limit is lower.
                resource.setrlimit(resource.RLIMIT_DATA, (soft + new * stack, hard))


_allow_another_stack: Final = _StackAllowance()


def _create_subprocess(
    owner: Owner, create: Callable[..., None], process: subprocess.Popen[Any], *args: Any, **kwargs: Any
) -> None:
    """Start a subprocess, and send the output that it would have inherited to its attempt's log."""
    owner.belongings.has_spawned = True
    try:
        call = _POPEN.bind(*args, **kwargs)
    except TypeError:
        return create(process, *args, **kwargs)
    inherited = [
        name
        for name in _STANDARD_OUTPUTS
        if call.arguments.get(name) in (None, sys.__stdout__, sys.__stderr__, *_STANDARD_OUTPUTS.values())
    ]
    with contextlib.ExitStack() as stack:
        if inherited:
            reader, writer = os.pipe()
            stack.callback(os.close, writer)
            # Not on the event loop, which the attempt may block until the subprocess has ended.
            threading.Thread(target=_forward_output, args=(owner, reader), daemon=True).start()
            call.arguments.update(dict.fromkeys(inherited, writer))
        create(process, *call.args, **call.kwargs)
    subprocesses = owner.belongings.subprocesses
    subprocesses[:] = [*(each for each in subprocesses if each.returncode is None), process]
    return None


def _forward_output(owner: Owner, reader: int) -> None:
    with open(reader, "rb", buffering=0) as pipe:
        while data := pipe.read(_MAX_READ_BYTES):
            owner.write_output(data)


def _start_process(owner: Owner, start: Callable[..., None], process: BaseProcess) -> None:
    owner.belongings.has_spawned = True
    owner.belongings.processes.add(process)
    start(process)


def _run_command(_owner: Owner, _system: Callable[..., int], command: str | bytes) -> int:
    """Do what `os.system` does, but as a subprocess whose owner and output are known."""
    code = subprocess.call(command, shell=True, close_fds=False)  # noqa: S602
    return code << 8 if code >= 0 else -code


def _track_helpers() -> None:
    spawn = multiprocessing.util.spawnv_passfds

    def spawn_tracked(*args: Any) -> int:
        HELPER_PIDS.add(pid := spawn(*args))
        return pid

    multiprocessing.util.spawnv_passfds = spawn_tracked  # type: ignore[assignment]


def _write(owner: Owner, _write: Callable[..., int], data: bytes) -> int:
    data = bytes(data)
    owner.write_output(data)
    return len(data)


def _refuse(call: str, owner: Owner, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if not is_importing():
        owner.refuse(call)
    return original(*args, **kwargs)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event not in _WATCHED_EVENTS or (owner := _find_owner()) is None:
        return
    if event in _SPAWN_EVENTS:
        owner.belongings.has_spawned = True
    elif not is_importing() and (event == "os.chdir" or _changes_environment(*args)):
        owner.refuse(event if event == "os.chdir" else "os.environ")


def _changes_environment(name: bytes, value: bytes | None = None) -> bool:
    return os.environb.get(name) != value
