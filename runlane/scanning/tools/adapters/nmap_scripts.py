"""Adapter that runs the nmap scripts for one open port's protocol.

The scripts are listed by name, because nmap's categories include some that write files, send mail or contact
third parties. Those listed here only read, and a default scan runs those that keep to the protocol.

A blocked script is as silent as one that finds nothing, so nmap verifies no fix. Its findings end as no
longer seen.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final
from xml.etree.ElementTree import Element

from runlane.scanning.tools import GIT_REPOSITORY, Category, FanOut, RateControl, Tool
from runlane.scanning.tools.adapters import nmap
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_address,
    require_port,
)
from runlane.scanning.tools.adapters.equivalents import translate_id
from runlane.scanning.tools.adapters.nmap_findings import ScriptTarget, read_findings
from runlane.scanning.tools.adapters.options import EXCLUDE_PATHS, FLAG, ToolOptions
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.records import digest

SERVICE_SCRIPTS: Final = {
    "ftp": ("ftp-anon",),
    "http": ("http-git",),
    "memcached": ("memcached-info",),
    "microsoft-ds": (
        "smb-protocols",
        "smb2-security-mode",
        "smb-vuln-ms17-010",
        "smb-double-pulsar-backdoor",
    ),
    "mysql": ("mysql-empty-password",),
    "redis": ("redis-info",),
    "ssh": ("sshv1",),
    "vnc": ("vnc-info",),
    "x11": ("x11-access",),
}
TLS_SCRIPTS: Final = ("ssl-dh-params", "ssl-heartbleed", "ssl-poodle", "sslv2")

_HARMLESS_SCRIPTS: Final = frozenset({
    "ftp-anon", "http-git", "memcached-info", "mysql-empty-password", "redis-info", "smb-protocols",
    "smb2-security-mode", "sshv1", "ssl-dh-params", "ssl-poodle", "sslv2", "vnc-info", "x11-access",
})  # fmt: skip
"""The others trigger the flaw that they look for, or talk to a backdoor."""


def _select_scripts(job: ToolJob, options: ToolOptions) -> list[str]:
    scripts = list(SERVICE_SCRIPTS.get(job.service or "", ()))
    if job.service == "http" and options.words("exclude_paths"):
        scripts.clear()
    elif job.service == "http" and options.flag("default_logins", default=False):
        scripts.append("http-default-accounts")
    scripts += TLS_SCRIPTS if job.tls else ()
    return [each for each in scripts if each not in _list_withheld(job, options)]


def _list_withheld(job: ToolJob, options: ToolOptions) -> list[str]:
    scripts = (*SERVICE_SCRIPTS.get(job.service or "", ()), *(TLS_SCRIPTS if job.tls else ()))
    return [] if options.is_intrusive else [each for each in scripts if each not in _HARMLESS_SCRIPTS]


def _skip_reason(job: ToolJob, options: ToolOptions) -> str | None:
    return None if _select_scripts(job, options) else "nmap's HTTP scripts ignore 'exclude_paths'."


def run_scripts(job: ToolJob, options: ToolOptions, _context: ToolContext) -> tuple[Command, OutputReader]:
    """Return the nmap command for a job, and a parser for its output."""
    port, scripts = require_port(job), _select_scripts(job, options)
    authority = job.url_host if port == (443 if job.tls else 80) else f"{job.url_host}:{port}"
    arguments = (
        # The plus sign runs a script whatever the port number, which saves detecting the protocol again.
        *("--script", ",".join(f"+{script}" for script in scripts)),
        # A normalized host has no quotes. Given only an address, nmap follows no redirect to another host.
        *("--script-args", f"smbport={port},http.host='{authority}',tls.servername='{job.host}'"),
        # On an unusual port, scripts use TLS only if nmap has detected it.
        *(("-sV", "--version-light") if job.tls and job.service in SERVICE_SCRIPTS and port != 443 else ()),
    )
    command = nmap.build_command(require_address(job), str(port), options, *arguments)
    return command, _ScriptReader(job, scripts)


class _ScriptReader(nmap.NmapXmlReader):
    def __init__(self, job: ToolJob, scripts: Sequence[str]) -> None:
        super().__init__(require_address(job), str(job.port))
        self._target = ScriptTarget(job.host, job.port, is_tls=bool(job.tls))
        self._scripts = scripts
        self._failed: list[str] = []
        self._is_open = False

    def _on_element(self, element: Element, ancestors: Sequence[Element]) -> None:
        if element.tag == "port":
            self._is_open = element.find("state[@state='open']") is not None
        elif element.tag != "script":
            super()._on_element(element, ancestors)
        elif "Script execution failed" in element.get("output", ""):
            self._failed.append(element.get("id", ""))
        else:
            self._records += read_findings(element, self._target)

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        outcome = super().conclude(result)
        if outcome.complete and not self._is_open:
            return ToolOutcome(reason=JobReason.UNREACHABLE, note="nmap did not find the port open.")
        if self._failed:
            note = f"These scripts failed: {', '.join(self._failed)}."
            outcome = replace(outcome, complete=False, reason=JobReason.INCOMPLETE, note=note)
        coverage = {
            "host": self._target.host,
            "port": self._target.port,
            "checks": [translate_id("nmap", script) for script in self._scripts],
            "profile": digest(*self._scripts).hex()[:16],  # A script may report under several check IDs.
        }
        return replace(outcome, coverage=coverage)


ADAPTER: Final = Adapter(
    programs=(nmap.PROGRAM,),
    schema={**nmap.TIMING_OPTIONS, "default_logins": FLAG, "exclude_paths": EXCLUDE_PATHS},
    execution=PerJob((run_scripts,)),
    skip_reason=_skip_reason,
)

TOOL: Final = Tool(
    "nmapcheck",
    Category.VULNERABILITIES,
    FanOut.SERVICES,
    ADAPTER,
    lab=GIT_REPOSITORY,
    timeout_s=300,
    parallelism=12,
    min_batch=12,
    large_max_batch=50,
    rate_control=RateControl.UNSUPPORTED,  # Scripts ignore --max-rate.
    accepts=lambda spec, _config: (
        spec["tls"] or spec["service"] in (("http",) if spec.get("site_only") else SERVICE_SCRIPTS)
    ),
    confirms_passes=False,
)
