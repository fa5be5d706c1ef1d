"""The launcher: a long-lived helper process that starts scan tools on behalf of a scan worker.

The worker cannot fork safely, because it has threads and a Temporal client. The launcher is single-threaded
and has already imported the probes, so it can start one with just a fork. If the worker dies, the launcher
kills all tools.

The two processes exchange JSON Lines over a socket pair. To start a tool, the worker sends a `LaunchRequest`
with the tool's stdin, stdout and stderr descriptors attached. The launcher replies `{"id", "pid"}`, or
`{"id", "error"}` on failure. When the tool exits, the launcher sends `{"id", "exit", "wall_exceeded"}`, where
`exit` is -n for signal n. To kill a tool, the worker sends `{"kill": id}`.
"""

import errno
import gc
import json
import os
import selectors
import shutil
import signal
import socket
import sys
import time
import traceback
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

from runlane.core.processes import adopt_orphans, kill_group, kill_process, prefer_own_packages

if __name__ == "__main__":
    prefer_own_packages()  # Before the probes import the SDK.

from runlane.scanning.probes.programs import PROBES, serve, warm_up
from runlane.scanning.tools.fingerprints import feeds
from runlane.scanning.worker import confinement

TERM_GRACE_S: Final = 2.0
"""Time between SIGTERM and SIGKILL for a child that has timed out."""

_EXIT_CRASHED: Final = 70
_EXIT_NOT_STARTED: Final = 127
_READ_BYTES: Final = 65_536
_MAX_FDS: Final = 64
_GC_THRESHOLD: Final = 20_000
"""With the default of 700, garbage collection takes a twentieth of the web checks' time."""


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """A request to start a scan tool: either a `probe` or a command line (`argv`)."""

    id: int
    attempt: str
    timeout_s: float
    probe: str | None = None
    argv: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    cwd: str = "/"
    limits: confinement.ResourceLimits = field(default_factory=confinement.ResourceLimits)


@dataclass(slots=True)
class _RunningChild:
    id: int
    pid: int
    attempt: str
    deadline: float
    """Monotonic time of the next signal: SIGTERM, then SIGKILL."""
    is_wall_exceeded: bool = False


class LauncherLoop:
    def __init__(self, control: socket.socket, fingerprints: Path | None = None) -> None:
        self._control = control
        self._fingerprints = fingerprints
        self._selector = selectors.DefaultSelector()
        self._wakeup, self._wakeup_end = socket.socketpair()
        self._pid = os.getpid()
        self._received = b""
        self._descriptors: deque[int] = deque()
        self._unsent = bytearray()
        self._running: dict[int, _RunningChild] = {}
        self._is_open = True

    def run(self) -> None:
        """Start scan tools on request. When the worker disconnects or SIGTERM arrives, kill all tools."""
        self._prepare()
        while self._is_open:
            for key, events in self._selector.select(self._next_timeout()):
                if key.fileobj is self._wakeup:
                    self._wakeup.recv(_READ_BYTES)
                if key.fileobj is self._control and events & selectors.EVENT_READ:
                    self._receive()
                if key.fileobj is self._control and events & selectors.EVENT_WRITE:
                    self._send()
            self._reap()
            self._enforce_timeouts()
        self._kill_all()

    def _prepare(self) -> None:
        for end in (self._control, self._wakeup, self._wakeup_end):
            end.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_end.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.signal(signal.SIGTERM, self._stop)
        self._selector.register(self._wakeup, selectors.EVENT_READ)
        self._selector.register(self._control, selectors.EVENT_READ)

    def _stop(self, *_: object) -> None:
        self._is_open = False

    def _next_timeout(self) -> float | None:
        if not self._running:
            return None
        return max(0.0, min(child.deadline for child in self._running.values()) - time.monotonic())

    def _receive(self) -> None:
        try:
            data, descriptors, _, _ = socket.recv_fds(self._control, _READ_BYTES, _MAX_FDS)
        except BlockingIOError:
            return
        except ConnectionError:
            data, descriptors = b"", []
        self._descriptors.extend(descriptors)
        if not data:
            self._is_open = False
            return
        *lines, self._received = (self._received + data).split(b"\n")
        for line in lines:
            self._handle_message(json.loads(line))

    def _handle_message(self, message: dict[str, object]) -> None:
        if "kill" in message:
            for child in self._running.values():
                if child.id == message["kill"]:
                    _signal_child(child.pid, signal.SIGKILL)
            return
        descriptors = [self._descriptors.popleft() for _ in range(3)]
        try:
            self._launch(_parse_request(message), descriptors)
        except (OSError, TypeError, ValueError, KeyError) as error:
            self._reply({"id": message.get("id"), "error": f"{type(error).__name__}: {error}"})
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _launch(self, request: LaunchRequest, descriptors: Sequence[int]) -> None:
        if request.probe and self._fingerprints:  # Compiled here, so that all probes share them.
            feeds.use_file(self._fingerprints)
        pid = os.fork()
        if pid == 0:
            self._run_in_child(request, descriptors)
        self._running[pid] = _RunningChild(
            id=request.id,
            pid=pid,
            attempt=request.attempt,
            deadline=time.monotonic() + request.timeout_s,
        )
        self._reply({"id": request.id, "pid": pid})

    def _run_in_child(self, request: LaunchRequest, descriptors: Sequence[int]) -> NoReturn:
        code = _EXIT_CRASHED
        try:
            confinement.reset_process()
            confinement.enter_own_session(self._pid, request.probe or Path(request.argv[0]).name)
            for end in (self._control, self._wakeup, self._wakeup_end):
                end.detach()  # Inherited socket objects must not close reused descriptor numbers.
            self._selector.close()
            confinement.redirect_stdio(*descriptors)
            confinement.apply_limits(request.limits)
            os.chdir(request.cwd)
            confinement.replace_environment(_minimal_environment() | dict(request.env), request.attempt)
            code = serve(request.probe, confinement.set_mark) if request.probe else _exec(request.argv)
            sys.stdout.flush()
        except Exception:  # noqa: BLE001  # The child must never return to the launcher's loop.
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(code)

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            child = self._running.pop(pid, None)
            if child is not None:
                self._handle_exit(child, os.waitstatus_to_exitcode(status))
            else:
                self._kill_orphans()  # The orphan's own children have just been adopted.

    def _handle_exit(self, child: _RunningChild, exit_code: int) -> None:
        # A process group outlives its leader, so kill any remaining members.
        _signal_child(child.pid, signal.SIGKILL)
        self._kill_orphans()
        self._reply({"id": child.id, "exit": exit_code, "wall_exceeded": child.is_wall_exceeded})

    def _kill_orphans(self) -> None:
        """Kill leftover processes that a finished tool started outside its process group.

        A process is spared if its `RUNLANE_ATTEMPT` variable shows that it belongs to a tool that is still
        running.
        """
        attempts = {child.attempt for child in self._running.values()}
        for pid in _list_children(self._pid):
            if pid not in self._running and confinement.read_mark(pid) not in attempts:
                kill_process(pid)

    def _enforce_timeouts(self) -> None:
        now = time.monotonic()
        for child in self._running.values():
            if child.deadline > now:
                continue
            _signal_child(child.pid, signal.SIGKILL if child.is_wall_exceeded else signal.SIGTERM)
            child.is_wall_exceeded = True
            child.deadline = now + TERM_GRACE_S

    def _kill_all(self) -> None:
        for pid in self._running:
            _signal_child(pid, signal.SIGKILL)
        self._running.clear()
        with suppress(ChildProcessError):
            while True:
                self._kill_orphans()
                os.waitpid(-1, 0)  # The reaped child's orphans are now adopted and are killed next.

    def _reply(self, message: Mapping[str, object]) -> None:
        self._unsent += json.dumps(message).encode() + b"\n"
        self._send()

    def _send(self) -> None:
        try:
            while self._unsent:
                del self._unsent[: self._control.send(self._unsent)]
        except BlockingIOError:
            pass  # The worker is slow to read. Keep enforcing timeouts in the meantime.
        except ConnectionError:
            self._is_open = False
            return
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._unsent else 0)
        self._selector.modify(self._control, events)


def _parse_request(message: dict[str, object]) -> LaunchRequest:
    limits = confinement.ResourceLimits(**message.pop("limits"))  # type: ignore[arg-type] # a wrong field is a TypeError
    request = LaunchRequest(**message, limits=limits)  # type: ignore[arg-type] # likewise
    if (request.probe is None) == (not request.argv):
        raise ValueError(
            "A request to start a scan process must specify exactly one of `probe` and "
            "`argv` (an external program)."
        )
    if request.probe is not None and request.probe not in PROBES:
        raise KeyError(f"Unknown probe {request.probe}: no probe has this name.")
    return request


def _minimal_environment() -> dict[str, str]:
    return {name: os.environ[name] for name in ("PATH", "LANG", "TMPDIR") if name in os.environ}


def _exec(argv: Sequence[str]) -> int:
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores SIGPIPE; other programs rely on it.
    # execvp would report a missing program as "permission denied" if any PATH entry is unreadable.
    path = argv[0] if "/" in argv[0] else shutil.which(argv[0])
    try:
        if path is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        os.execv(path, list(argv))  # noqa: S606  # argument lists, never a shell
    except OSError as error:
        sys.stderr.write(f"{argv[0]}: {error.strerror}\n")
    return _EXIT_NOT_STARTED


def _signal_child(pid: int, signum: signal.Signals) -> None:
    if not kill_group(pid, signum):
        kill_process(pid, signum)  # The child may not have created its group yet.


def _list_children(pid: int) -> list[int]:
    try:
        return [int(text) for text in Path(f"/proc/self/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def main() -> None:
    """Run the process that starts scan tools.

    Its arguments are the descriptor of its control socket and, optionally, the file of the feeds' patterns.
    """
    control = socket.socket(fileno=int(sys.argv[1]))
    adopt_orphans()
    warm_up()
    gc.collect()
    gc.freeze()  # Keep the collector from writing to pages that are shared with children.
    gc.set_threshold(_GC_THRESHOLD)
    LauncherLoop(control, *map(Path, sys.argv[2:])).run()


if __name__ == "__main__":
    main()
