"""Adapters for external scanner programs, one module per tool."""

from collections.abc import Mapping
from typing import Final

from runlane.scanning.tools import TOOLS
from runlane.scanning.tools.adapters import (
    chromium,
    httpx,
    katana,
    naabu,
    nmap,
    nmap_scripts,
    nuclei,
    subfinder,
)
from runlane.scanning.tools.adapters.adapter import Adapter, Program
from runlane.scanning.tools.adapters.options import PROVIDER_KEYS, Schema, has_literal_key, schema_errors
from runlane.scanning.tools.adapters.probe_options import PROBE_OPTIONS

ADAPTERS: Final[Mapping[str, Adapter]] = {
    "subfinder": subfinder.ADAPTER,
    "naabu": naabu.ADAPTER,
    "httpx": httpx.ADAPTER,
    "nuclei": nuclei.ADAPTER,
    "katana": katana.ADAPTER,
    "nmap": nmap.ADAPTER,
    "nmapprobe": nmap.VERSION_ADAPTER,
    "nmapcheck": nmap_scripts.ADAPTER,
}
"""The adapter of each tool that is not a built-in probe."""

PROGRAMS: Final[Mapping[str, tuple[Program, ...]]] = {
    **{name: adapter.programs for name, adapter in ADAPTERS.items()},
    "screenshot": (chromium.PROGRAM,),
}
"""The external programs of each tool that needs any."""


def required_programs(toolset: str) -> tuple[Program, ...]:
    """Return the programs that a worker needs for a toolset. The probes need none."""
    names = [tool.name for tool in TOOLS.values() if tool.toolset == toolset and tool.name in PROGRAMS]
    return tuple(dict.fromkeys(program for name in names for program in PROGRAMS[name]))


def option_schema(tool_id: str) -> Schema:
    """Return a built-in scan tool's own options. Options common to all tools are not included."""
    return ADAPTERS[tool_id].schema if tool_id in ADAPTERS else PROBE_OPTIONS[tool_id]


def config_errors(tool_id: str, config: Mapping[str, object]) -> dict[str, str]:
    """Return an error message for each unknown or invalid option of a built-in scan tool.

    The result is empty if the tool is not built in.
    """
    if tool_id not in TOOLS:
        return {}
    schema = option_schema(tool_id)
    literal_keys = {
        name: "Use references to secrets instead of literal keys."
        for name, kind in schema.items()
        if kind is PROVIDER_KEYS and has_literal_key(config.get(name))
    }
    return {**schema_errors(schema, config), **literal_keys}
