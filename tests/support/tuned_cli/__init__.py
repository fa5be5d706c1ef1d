"""An entry point that changes some of Runlane's constants and then runs its command line.

Tests start real processes through it to shorten a timeout or to reach a limit. Each variable in `OVERRIDES`
changes one constant. Runlane itself reads none of them.
"""

from collections.abc import Mapping
from functools import partial
from pkgutil import resolve_name
from typing import Final
from unittest.mock import patch

ENTRY_POINT: Final = __name__

OVERRIDES: Final = {
    "TEST_HEARTBEAT_TIMEOUT_S": "runlane.processes.temporal_workers.BATCH_HEARTBEAT_TIMEOUT_S",
    "TEST_STREAM_MAX_LENGTH": "runlane.bridge.bus.stream.MAX_LENGTH",
    "TEST_MAX_PREFETCH": "runlane.work.runner.executor.MAX_PREFETCH",
    "TEST_MAX_BATCH_SIZE": "runlane.settings.DispatchLimits:max_batch_size",
    "TEST_DISPATCH_BUDGET": "runlane.settings.DispatchLimits:budget",
}
"""The constant for each variable, or after a colon the argument of a class whose default it replaces."""


def apply_overrides(environment: Mapping[str, str]) -> None:
    """Patch the constants for the rest of this process. Raises `AttributeError` if one no longer exists."""
    for variable in OVERRIDES.keys() & environment.keys():
        target, _, argument = OVERRIDES[variable].partition(":")
        original, text = resolve_name(target), environment[variable]
        value = partial(original, **{argument: int(text)}) if argument else type(original)(text)
        patch(target, value).start()
