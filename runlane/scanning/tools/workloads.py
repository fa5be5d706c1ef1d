"""Estimates of how many packets a port scan sends, and how fast it must send them to finish in time."""

from collections.abc import Mapping
from typing import Final

from runlane.scanning.tools import Category, Tool
from runlane.scanning.tools.adapters.options import PORTS
from runlane.scanning.tools.portlists import parse_ports

PORTS_PER_JOB: Final = 4_096
"""The most ports in one job of a port scan. A longer list is split."""

SEND_FRACTION: Final = 0.8
"""The fraction of the timeout available for sending. The rest covers startup, DNS and banners."""


def scans_port_list(tool: Tool) -> bool:
    """Return whether a tool looks for the open ports among those of its option `ports`."""
    return tool.category is Category.PORTS_SCANNER and tool.runner.schema.get("ports") is PORTS


def estimate_packets(tool: Tool, config: Mapping[str, object]) -> int:
    """Return the most packets that a job sends with these valid options, or 0 if it is not a port scan."""
    if not scans_port_list(tool):
        return 0
    return min(len(parse_ports(config.get("ports"))), PORTS_PER_JOB) * tool.tries_per_port(config)


def required_rate(tool: Tool | None, config: Mapping[str, object]) -> int:
    """Return the packets per second that a job must send to finish in time, or 1 if that is unknown."""
    if tool is None:
        return 1
    return max(1, -(-estimate_packets(tool, config) // int(SEND_FRACTION * job_timeout_s(tool, config))))


def job_timeout_s(tool: Tool, config: Mapping[str, object]) -> float:
    """Return a job's timeout: the tool's, or its program's timeout per host if that is shorter."""
    return min(tool.timeout_s, tool.host_timeout_s(config)) if tool.host_timeout_s else tool.timeout_s
