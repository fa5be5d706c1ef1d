"""The fork server, which imports an application once and then forks its handler processes.

A fork starts in milliseconds, and shares the memory of the imported libraries. But it would also share their
sockets and files, lack their threads, and repeat their random numbers. So forking is refused if the import
has opened or started anything, and each fork seeds its random number generators again.

The worker sends requests over a Unix socket. Each has the descriptors of the new process, whose watchdog
writes its PID and later the exit code to the one named `status_fd`.
"""

import asyncio
import gc
import hashlib
import json
import os
import pickle
import random
import signal
import socket
import stat
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from runlane_sdk._transport.rest import HANDLER_MARKER_ENV
from runlane_sdk.runner.watchdog import fork_under_watchdog, list_children

_MAX_REQUEST_BYTES: Final = 4_096
_MAX_DESCRIPTORS: Final = 8
_MAX_GENERATORS: Final = 1_000
_STANDARD_STREAMS: Final = ("stdin_fd", "stdout_fd", "stderr_fd")
_RESTARTED_THREADS: Final = ("jemalloc_bg_thd",)
"""The allocator of pyarrow, and thus of pandas, handles a fork by itself."""
_HIDDEN_GENERATORS: Final = ("tensorflow", "torch")
"""These libraries keep random number generators in native code."""


class Snapshot:
    """The state of a process before it imports an application."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._descriptors = set(_list_descriptors())

    def find_obstacle(self) -> str:
        """Return why this process must not be forked any more, or an empty string if it may be."""
        if not os.path.isdir("/proc/self/task"):
            return "Only Linux shows what an import has opened."
        if library := next((name for name in _HIDDEN_GENERATORS if name in sys.modules), None):
            return f"Forks would repeat the random numbers of {library}."
        if len(_find_generators()) > _MAX_GENERATORS:
            return f"The import has created more than {_MAX_GENERATORS} random number generators."
        change = next(self._list_changes(), None)
        return f"The import has {change}." if change else ""

    def _list_changes(self) -> Iterator[str]:
        for fd, target in _list_descriptors():
            if (fd, target) not in self._descriptors and not _is_shareable(fd):
                yield f"opened {_describe_descriptor(fd, target)}"
        for thread in threading.enumerate():
            if thread is not threading.main_thread():
                yield f"started the thread {thread.name!r}"
        if any(list_children().values()):
            yield "started a subprocess"
        if asyncio.all_tasks(self.loop) or self.loop.is_closed() or _has_callbacks(self.loop):
            yield "used the event loop"
        with open("/proc/self/maps", "rb") as mappings:
            if any(line.split()[1] == b"rw-s" for line in mappings):
                yield "created shared memory, such as a lock of multiprocessing"
        for name in _list_lasting_threads():
            yield f"started the native thread {name!r}"


def _has_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    return any(getattr(loop, name, None) for name in ("_ready", "_scheduled", "_signal_handlers"))


def _list_descriptors() -> Iterator[tuple[int, str]]:
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # That of the listing itself is closed by now.
            yield int(link.name), os.readlink(link)


def _is_shareable(fd: int) -> bool:
    """Return whether forks can use a descriptor without disturbing each other, like that of a log file."""
    flags = int(Path(f"/proc/self/fdinfo/{fd}").read_text().split()[3], 8)
    if flags & os.O_APPEND and flags & os.O_WRONLY:
        return stat.S_ISREG(os.fstat(fd).st_mode)
    return os.readlink(f"/proc/self/fd/{fd}") in ("/dev/random", "/dev/urandom")


def _describe_descriptor(fd: int, target: str) -> str:
    if not target.startswith("socket:"):
        return target if target.startswith("/") else "a pipe or an event queue"
    with suppress(OSError, ValueError), socket.socket(fileno=os.dup(fd)) as connection:
        peer = connection.getpeername()
        return f"a connection to {':'.join(map(str, peer[:2])) if isinstance(peer, tuple) else repr(peer)}"
    return "a socket"


def _list_lasting_threads() -> list[str]:
    """Return the names of the other threads, except those that stop for a fork, as OpenBLAS's do."""

    def list_names() -> list[str]:
        names = []
        for folder in Path("/proc/self/task").iterdir():
            with suppress(OSError):
                if int(folder.name) != os.getpid():
                    names.append((folder / "comm").read_text().strip())
        return [name for name in names if name not in _RESTARTED_THREADS]

    if list_names():
        if not (pid := os.fork()):
            os._exit(0)
        with suppress(ChildProcessError):
            os.waitpid(pid, 0)
    return list_names()


def _find_generators() -> list[Any]:
    """Return all pseudo-random number generators of the standard library and of numpy."""
    numpy: Any = sys.modules.get("numpy.random")
    classes = (random.Random, numpy.BitGenerator, numpy.RandomState) if numpy else (random.Random,)
    # isinstance() would evaluate proxies.
    found = (each for each in gc.get_objects() if issubclass(type(each), classes))
    return [each for each in found if not isinstance(each, random.SystemRandom)]


def _digest(generator: Any) -> str:
    if isinstance(generator, random.Random):
        state = random.Random.getstate(generator)
    else:
        state = generator.get_state(legacy=False) if hasattr(generator, "get_state") else generator.state
    return hashlib.sha256(pickle.dumps(state)).hexdigest()[:16]


def digest_random_states() -> list[str]:
    """Return digests of the generators' states.

    A state that two separate imports have in common comes from a seed that the application has chosen.
    """
    return sorted(set(map(_digest, _find_generators())))


def _reseed(generator: Any) -> None:
    if isinstance(generator, random.Random):
        random.Random.seed(generator)
    elif hasattr(
        generator, "get_state"
    ):  # It may hold back a normal deviate. Its bits are seeded separately.
        generator.set_state(generator.get_state(legacy=False) | {"has_gauss": 0})
    else:
        generator.__init__()


def serve(requests_fd: int, snapshot: Snapshot, earlier_states: Collection[str]) -> dict[str, int]:
    """Answer the worker's requests until it exits, and return only in a new handler process.

    The first message to the worker says why forking is not possible, or is null. `earlier_states` is the
    result of `digest_random_states` after another import of the application.

    Returns:
        The descriptors of the new process, by their names in the request.
    """
    requests = socket.socket(fileno=requests_fd)
    obstacle = snapshot.find_obstacle()
    requests.send(json.dumps(obstacle or None).encode())
    if obstacle:
        os._exit(0)
    unseeded = [each for each in _find_generators() if _digest(each) not in earlier_states]
    random_state = random.getstate()  # Python seeds this one in every fork, whatever the application chose.
    loop = snapshot.loop
    loop.close()
    gc.freeze()  # A collection would write to every object, and thus copy the shared memory.
    child_handler = signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Leaves no zombies.
    request, descriptors = _fork_on_request(requests)

    requests.close()
    signal.signal(signal.SIGCHLD, child_handler or signal.SIG_DFL)
    os.setsid()
    os.environ[HANDLER_MARKER_ENV] = request["marker"]
    for number, name in enumerate(_STANDARD_STREAMS):
        os.dup2(descriptors[name], number)
        os.close(descriptors.pop(name))
    status_fd = descriptors.pop("status_fd")
    os.write(status_fd, b"%d\n" % os.getpid())
    fork_under_watchdog(status_fd)

    _reopen(loop)
    random.setstate(random_state)
    for generator in unseeded:
        _reseed(generator)
    return descriptors


def _fork_on_request(requests: socket.socket) -> tuple[dict[str, Any], dict[str, int]]:
    while True:
        data, fds, _flags, _address = socket.recv_fds(requests, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
        if not data:
            os._exit(0)
        for fd in fds:
            os.set_inheritable(fd, False)
        with suppress(OSError):  # The worker then sees that the descriptors are closed.
            if not os.fork():
                request = json.loads(data)
                return request, dict(zip(request["names"], fds, strict=True))
        for fd in fds:
            os.close(fd)


def _reopen(loop: asyncio.AbstractEventLoop) -> None:
    """Give a closed event loop a new selector. It must stay the same object, which modules may have kept."""
    exception_handler = loop.get_exception_handler()
    task_factory = loop.get_task_factory()
    type(loop).__init__(loop)
    loop.set_exception_handler(exception_handler)
    loop.set_task_factory(task_factory)
