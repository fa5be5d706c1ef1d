from collections.abc import Mapping
from typing import Final

import orjson

from runlane.protocol import ClaimedJob
from runlane.scanner.lines import job_lines

MAX_VALUE_BYTES: Final = 200
"""Longer option values, such as word lists, are recorded only by their size."""


class ProbeArgv:
    """Builder of the command line recorded for a probe job: the probe's module and its input line.

    Piping that line to `python -m <module>` repeats the job.
    """

    def __init__(self, probe: str, options: Mapping[str, object]) -> None:
        self._module = f"runlane.probes.{probe}"
        self._options = {name: _told(value) for name, value in options.items()}

    def of(self, job: ClaimedJob) -> tuple[str, ...]:
        return self._module, job_lines([job], self._options).decode().rstrip("\n")


def _told(value: object) -> object:
    size = len(orjson.dumps(value))
    return value if size <= MAX_VALUE_BYTES else f"[{size} bytes]"
