from importlib.metadata import entry_points
from typing import Final

from runlane.core.errors import Invalid, RunlaneError
from runlane.work.failures import format_error
from runlane.work.registry import KindRegistry

ENTRY_POINT_GROUP: Final = "runlane.work_kinds"
"""Entry point group of packages with kinds or handlers. Each entry is a function that takes the registry."""


def load_registry() -> KindRegistry:
    """Build a registry from all installed packages.

    Raises:
        Invalid: A package failed to load (`kind.package`); `fields` lists each one. Skipping it would make
            this
            process reject work that other processes accept.
    """
    registry = KindRegistry()
    errors: dict[str, str] = {}
    for entry in sorted(entry_points(group=ENTRY_POINT_GROUP), key=lambda entry: (entry.name, entry.value)):
        title = f"{entry.name} ({entry.dist.name} {entry.dist.version})" if entry.dist else entry.name
        try:
            if callable(register := entry.load()):
                register(registry)
            else:
                errors[title] = f"{entry.value} must be a function that takes the registry."
        except RunlaneError as error:
            errors[title] = format_error(error)
        except Exception as error:  # noqa: BLE001  # Third-party code; all failures are reported together.
            errors[title] = f"{entry.value}: {type(error).__name__}: {error!s:.300}"
    if errors:
        summary = "; ".join(f"{title}: {message}" for title, message in errors.items())
        detail = f"Cannot load work kinds. Fix or uninstall these packages: {summary}"
        raise Invalid(detail, code="kind.package", fields=errors)
    return registry
