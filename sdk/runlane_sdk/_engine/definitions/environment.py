"""What the validation of a definition needs to know about an installation."""

import re
from collections.abc import Collection, Mapping

from runlane_sdk._engine.definitions.credentials import is_password
from runlane_sdk._engine.step_graph import (
    WORKFLOW_TOOLS,
)
from runlane_sdk.event_filter import EventFilter, is_emitted


class Environment:
    """Answers as well as one can without a server. The server's subclass also knows its tools and events.

    `docs/guides/workflows/testing.md` lists the difference. With `trusts_schemas`, JSON Schemas are taken to
    be well-formed, because pydantic has generated them.
    """

    def __init__(self, *, trusts_schemas: bool = False) -> None:
        self.trusts_schemas = trusts_schemas

    def has_scan_tool(self, name: str) -> bool:
        """Return whether a scan tool exists. Any plain name could be that of a workspace's connector."""
        return name not in WORKFLOW_TOOLS and bool(re.fullmatch(r"[a-z0-9_-]+", name))

    def list_scan_option_errors(self, tool: str, options: Mapping[str, object]) -> dict[str, str]:
        """Return a message for each invalid option of a scan tool."""
        return {}

    def is_credential(self, tool: str, name: str, value: object) -> bool:
        """Return whether an option of `tool` holds a credential in plain text."""
        return is_password(name, value)

    def list_trigger_types(self, event_filter: EventFilter, available: Collection[str]) -> list[str]:
        """Return the `available` types that a filter selects, or raise `ValueError` for an unknown type."""
        found = set()
        for entry in event_filter.types:
            is_pattern = entry.endswith(".*")
            names = {
                each for each in available if each == entry or (is_pattern and each.startswith(entry[:-1]))
            }
            if not (names or is_emitted(entry)):
                raise ValueError(
                    f"The event {entry!r} cannot start a run. For your own event, write emitted:NAME, with "
                    "lower-case letters, digits, _ and dots. Otherwise use an event such as target.created."
                )
            found |= names
        return [name for name in available if name in found]
