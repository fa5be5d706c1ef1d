"""The entry point for running the probes in forked processes.

A parent process imports all scanners once, and then forks whenever one is to be run. Importing this module
starts no threads and opens no files, so it is safe to fork afterwards.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Final

from runlane.scanning.probes import noop
from runlane.scanning.probes.certificate_checks import load_roots
from runlane.scanning.probes.stream import serve_stream
from runlane.scanning.probes.web_detectors import compile_products
from runlane.scanning.tools import Probe, find_tools
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.fingerprints import builtin_products

_TOOLS: Final = find_tools("runlane.scanning.probes")
PROBES: Final = {name: tool.runner for name, tool in _TOOLS.items() if isinstance(tool.runner, Probe)}

_LAZY_IMPORTS: Final = (
    "cryptography.hazmat.backends.openssl.backend",
    "dns._asyncio_backend",
    "dns.rdtypes.IN",
    *(f"dns.rdtypes.ANY.{kind}" for kind in ("CNAME", "MX", "NS", "SOA", "TXT")),
    *(f"dns.rdtypes.IN.{kind}" for kind in ("A", "AAAA")),
    "encodings.idna",
    "turbohtml",
    "uvloop",
)

_WARM_UP_RUNS: Final = 16
"""Empty jobs to run before forking. The interpreter then specializes their code, saving each fork 1.6 ms."""


def warm_up() -> None:
    """Import the scanners' dependencies and fill their caches, so that forked processes start faster.

    Import errors are ignored, because some of the modules are library internals that an upgrade may remove.
    """
    for name in _LAZY_IMPORTS:
        with suppress(ImportError):
            import_module(name)
    compile_products()
    with suppress(OSError, ValueError):  # The checks of certificates then fail too, and say so.
        load_roots(())
    for check in builtin_checks().values():
        check.compile_patterns()
    for product in builtin_products().values():
        for marker in product.markers:
            marker.find_version(b"")
    for _ in range(_WARM_UP_RUNS):
        _run_empty_job()


def _run_empty_job() -> None:
    """Run a job that does nothing, to fill this process's caches before it forks."""
    source, jobs = os.pipe()
    output, sink = os.pipe()
    try:
        os.write(jobs, b'{"job":"warm-up","target":{"host":"localhost"}}\n')
        os.close(jobs)
        serve_stream(noop.TOOL, noop.run_job, source, sink)
    finally:
        for fd in (source, output, sink):
            os.close(fd)


def serve(tool: str, on_mark: Callable[[str], None]) -> int:
    """Run a probe on standard input and output until input ends, and return the exit code.

    `on_mark` is called with the value of each input line `{"mark": ...}`, which starts a batch of jobs.
    """
    return serve_stream(_TOOLS[tool], PROBES[tool].run_job, cleanup=PROBES[tool].cleanup, on_mark=on_mark)
