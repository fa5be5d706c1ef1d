"""The built-in scan definitions. No other module of the registry names a tool."""

from collections.abc import Mapping
from typing import Final

from runlane.registry.definitions.model import Definition, parse_definition


def _builtin_step(name: str, tool: str, *needs: str) -> dict[str, object]:
    # Failed jobs must not keep the other hosts from being scanned, unless practically all of them fail.
    return {"name": name, "run": tool, "needs": list(needs), "tolerance": "99%"}


def _optional_step(name: str, tool: str, *needs: str) -> dict[str, object]:
    return {"name": name, "run": tool, "needs": list(needs), "optional": True}


def _probe_steps(names_step: str) -> dict[str, object]:
    return {
        "ports": _builtin_step("Open ports", "portprobe", names_step),
        "http": _builtin_step("Web services", "webprobe", "ports"),
        "findings": _builtin_step("Web checks", "webcheck", "http") | {"config": {"report_urls": True}},
        "dns_checks": _builtin_step("DNS checks", "dnscheck", names_step),
        "service_checks": _builtin_step("Service checks", "netcheck", "ports"),
        "udp_checks": _builtin_step("UDP checks", "udpcheck", names_step),
    }


_SUBDOMAINS: Final = {"subdomains": _builtin_step("Subdomains", "dnsprobe")}
_SUBFINDER: Final = {"subfinder": _optional_step("subfinder", "subfinder", "subdomains")}
_PROGRAM_STEPS: Final = {
    "nmap": _optional_step("nmap versions", "nmapprobe", "ports"),
    "nmap_scripts": _optional_step("nmap scripts", "nmapcheck", "ports"),
    "httpx": _optional_step("httpx", "httpx", "http"),
    "nuclei": _optional_step("nuclei", "nuclei", "nmap", "httpx"),  # Their products select its templates.
}

BUILTIN: Final[Mapping[str, Definition]] = {
    name: parse_definition({"name": name, "jobs": steps})
    for name, steps in (
        ("domain_discovery", {**_SUBDOMAINS, **_probe_steps("subdomains"), **_PROGRAM_STEPS}),
        ("builtin_only", {**_SUBDOMAINS, **_probe_steps("subdomains")}),
        # subfinder sends the domain to third parties, so it is not part of the default.
        (
            "third_party_discovery",
            {**_SUBDOMAINS, **_SUBFINDER, **_probe_steps("subfinder"), **_PROGRAM_STEPS},
        ),
    )
}
"""The built-in definitions, by name."""
