"""Adapters for external scanner programs, one module per tool."""

from collections.abc import Mapping
from typing import Final

from runlane.tools import TOOLS
from runlane.tools.adapters import chromium, httpx, katana, naabu, nmap, nuclei, subfinder
from runlane.tools.adapters.adapter import Adapter, Program
from runlane.tools.adapters.options import PROVIDER_KEYS, has_literal_key, schema_errors

ADAPTERS: Final[Mapping[str, Adapter]] = {
    "subfinder": subfinder.ADAPTER,
    "naabu": naabu.ADAPTER,
    "httpx": httpx.ADAPTER,
    "nuclei": nuclei.ADAPTER,
    "katana": katana.ADAPTER,
    "nmap": nmap.ADAPTER,
    "screenshot": chromium.ADAPTER,
}
"""Every tool that is not a built-in probe has an adapter."""


def required_programs(toolset: str) -> tuple[Program, ...]:
    """Return the programs that a worker needs for a toolset. The built-in probes need none."""
    names = [tool.name for tool in TOOLS.values() if tool.toolset == toolset and tool.name in ADAPTERS]
    return tuple(program for name in names for program in ADAPTERS[name].programs)


def config_errors(tool_id: str, config: Mapping[str, object]) -> dict[str, str]:
    """Return an error message per invalid step option. Built-in probes validate their options at run time."""
    adapter = ADAPTERS.get(tool_id)
    if adapter is None:
        return {}
    literal_keys = {
        name: "Use references to secrets instead of literal keys."
        for name, kind in adapter.schema.items()
        if kind is PROVIDER_KEYS and has_literal_key(config.get(name))
    }
    return {**schema_errors(adapter.schema, config), **literal_keys}
