"""Kinds and handlers of installed packages, found by the entry point group `runlane.work_kinds`.

An entry point names a function that is given the registry. Imports the packages and nothing else: what a
package needs to do its work it opens in its handlers.
"""

from collections.abc import Iterable
from importlib.metadata import EntryPoint, entry_points
from typing import Final

from runlane.core.errors import Invalid, RunlaneError
from runlane.work.registry import Registry

ENTRY_POINTS: Final = "runlane.work_kinds"
"""Group of the entry points of packages with kinds or handlers."""


def load_registry() -> Registry:
    """The registry with everything that installed packages bring.

    Raises:
        Invalid: one of them cannot be used (`kind.package`); `fields` has each of these by name. A process
            that left one out would refuse, or fail, work that others take.
    """
    registry = Registry()
    faults: dict[str, str] = {}
    for found in _in_order(entry_points(group=ENTRY_POINTS)):
        if fault := _register(found, registry):
            faults[_title(found)] = fault
    if faults:
        said = "; ".join(f"{title}: {fault}" for title, fault in faults.items())
        raise Invalid(f"kinds of work cannot be loaded: {said}", code="kind.package", fields=faults)
    return registry


def _in_order(found: Iterable[EntryPoint]) -> list[EntryPoint]:
    return sorted(found, key=lambda each: (each.name, each.value))


def _register(found: EntryPoint, registry: Registry) -> str:
    """Lets a package add what it has; returns what is wrong with it."""
    try:
        register = found.load()
        if not callable(register):
            return f"{found.value} is no function that takes the registry"
        register(registry)
    except RunlaneError as error:
        return f"{error.code}: {error.detail}" + "".join(
            f"; {name}: {rule}" for name, rule in error.fields.items()
        )
    except Exception as error:  # noqa: BLE001  # code of others; all that is wrong is told at once, and ends the start
        return f"{found.value}: {type(error).__name__}: {error!s:.300}"
    return ""


def _title(found: EntryPoint) -> str:
    return f"{found.name} ({found.dist.name} {found.dist.version})" if found.dist else found.name
