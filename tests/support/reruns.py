"""The pytest option `--rerun-alone`, which keeps a rare race from failing a whole run.

After the session, each failed test runs once more in a process of its own. If all pass, the session passes
and names them. A broken invariant is never rerun, because a second try cannot show that it did not happen.
"""

import re
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Final

import pytest

MAX_RERUNS: Final = 10
"""More failures than this are not chance."""
FLAKY: Final = "FLAKY"
_BROKEN: Final = ("broken_invariant", True)


class BrokenInvariant(AssertionError):
    """A failed check of something that must hold in every run."""


@contextmanager
def checking_invariants() -> Iterator[None]:
    """Raise the block's failed assertions as `BrokenInvariant`."""
    try:
        yield
    except AssertionError as error:
        raise BrokenInvariant(*error.args) from error


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rerun-alone", action="store_true", help="Rerun each failed test once, alone.")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "invariant: any failure is a broken invariant and is never rerun")
    if config.getoption("rerun_alone") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reruns())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.excinfo and (item.get_closest_marker("invariant") or _is_broken_invariant(call.excinfo.value)):
        report.user_properties.append(_BROKEN)
    return report


def _is_broken_invariant(error: BaseException | None) -> bool:
    """Also look at errors that a task group has wrapped, or that a failed clean-up has replaced."""
    if error is None:
        return False
    inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return isinstance(error, BrokenInvariant) or any(map(_is_broken_invariant, (*inner, error.__context__)))


class Reruns:
    """Collects a session's failures and reruns them when its workers and servers have stopped."""

    def __init__(self) -> None:
        self._failed: set[str] = set()
        self._final: set[str] = set()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._final.add(report.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            (self._final if _BROKEN in report.user_properties else self._failed).add(report.nodeid)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> Generator[None]:
        yield
        # With --maxfail, the remaining tests have not run.
        if session.exitstatus != pytest.ExitCode.TESTS_FAILED or session.config.getoption("maxfail"):
            return
        write = session.config.get_terminal_writer().line
        if self._final:
            write(f"Nothing is rerun, because these failures are final: {', '.join(sorted(self._final))}")
        elif len(self._failed) > MAX_RERUNS:
            write(f"Nothing is rerun, because more than {MAX_RERUNS} tests failed.")
        elif self._failed:
            flaky = 0
            for nodeid in sorted(self._failed):
                output = _run_alone(nodeid, session.config)
                flaky += output is None
                write(
                    f"{FLAKY} (passed alone): {nodeid}"
                    if output is None
                    else f"{output}FAILED twice: {nodeid}"
                )
            if flaky == len(self._failed):
                session.exitstatus = pytest.ExitCode.OK


def _run_alone(nodeid: str, config: pytest.Config) -> str | None:
    """Return None if the test passes, or else pytest's output. A skipped test has not passed."""
    seed = config.getoption("hypothesis_seed", None)
    options = ["-q", "--color=no", *([f"--hypothesis-seed={seed}"] if seed is not None else [])]
    command = [sys.executable, "-m", "pytest", *options, nodeid]
    done = subprocess.run(command, cwd=config.rootpath, capture_output=True, text=True)
    has_passed = done.returncode == 0 and re.search(r"^1 passed", done.stdout, re.MULTILINE)
    return None if has_passed else done.stdout + done.stderr
