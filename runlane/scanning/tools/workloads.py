"""Estimates of how many packets a port scan sends, and how fast it must send them to finish in time."""

from collections.abc import Mapping
from typing import Final

from runlane.scanning.tools import TOOLS, ProcessMode
from runlane.scanning.tools.portlists import MalformedPorts, parse_ports

NAABU_TRIES: Final = 2
NMAP_RETRIES: Final = 2
"""Default retries for a port that does not respond."""

NMAP_HOST_S: Final = 240

PORTS_PER_JOB: Final = 4_096
"""The most ports in one `portprobe` job. A longer list is split."""

SEND_FRACTION: Final = 0.8
"""The fraction of the timeout available for sending. The rest covers startup, DNS and banners."""


def estimate_packets(tool_id: str, config: Mapping[str, object]) -> int | None:
    """Return the maximum number of packets that a port scan job sends: its ports times the tries per port.

    Returns None if the tool is not a port scanner or the port list is invalid.
    """
    retries = config.get("retries")
    configured = retries if isinstance(retries, int) else None
    match tool_id:
        case "portprobe":
            tries = 1
        case "naabu":
            tries = configured or NAABU_TRIES
        case "nmap":
            tries = 1 + (NMAP_RETRIES if configured is None else configured)
        case _:
            return None
    try:
        ports = len(parse_ports(config.get("ports")))
    except MalformedPorts:
        return None
    return (min(ports, PORTS_PER_JOB) if tool_id == "portprobe" else ports) * tries


def required_rate(tool_id: str, config: Mapping[str, object]) -> int:
    """Return the packets per second that a port scan job must send to finish before its timeout.

    Returns 1 if the number of packets cannot be estimated.
    """
    packets = estimate_packets(tool_id, config)
    return (
        1 if packets is None else max(1, -(-packets // int(SEND_FRACTION * job_timeout_s(tool_id, config))))
    )


def job_timeout_s(tool_id: str, config: Mapping[str, object]) -> float:
    """Return a scan job's timeout in seconds: the tool's timeout, or nmap's per-host timeout if shorter."""
    host_s = config.get("host_s")
    if tool_id != "nmap":
        return TOOLS[tool_id].timeout_s
    return min(TOOLS[tool_id].timeout_s, host_s if isinstance(host_s, int) else NMAP_HOST_S)


def runs_sequentially(tool_id: str) -> bool:
    """Return whether a scan tool works through a batch of jobs one by one when a rate limit applies.

    Under a rate limit, such a tool must get only one job per batch, because a larger batch would time out.
    """
    return tool_id in TOOLS and TOOLS[tool_id].process_mode is ProcessMode.PER_BATCH
