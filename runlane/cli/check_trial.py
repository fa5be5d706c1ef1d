"""The local run of one check for `runlane config check try`."""

import asyncio
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from runlane.cli.check_files import read_checks
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import escape_controls, escape_lines
from runlane.cli.scan_request import ALL_NETWORKS
from runlane.scanning.catalog import TOOLS
from runlane.scanning.probes.job import BadInput, ProbeJob, ProbeOptions, ProbeTarget
from runlane.scanning.probes.programs import PROBES
from runlane.scanning.tools.checks import Check, builtin_checks
from runlane.scanning.tools.intent import INTENT_CHECKS
from runlane.scanning.tools.intrusive import only_reads
from runlane.scanning.tools.urls import MalformedUrl, parse_url


def run_trial(name: str, service: str, *, default_logins: bool, intrusive: bool) -> ExitCode:
    """Run a built-in check or a check file, and print the result. Raises `CommandError` for bad input."""
    documents = [] if name in builtin_checks() else read_checks([Path(name)])
    if len(documents) > 1:
        raise CommandError(f"{name} holds {len(documents)} checks. Name one file.", ExitCode.USAGE)
    check = Check.from_document(documents[0]) if documents else builtin_checks()[name]
    if check.default_login and not default_logins:
        raise CommandError(f"{check.id} sends default passwords. Add --default-logins.", ExitCode.USAGE)
    if not intrusive and (check.intrusive or (documents and not only_reads(check))):
        raise CommandError(f"{check.id} may change the service. Add --intrusive.", ExitCode.USAGE)
    if check.id in INTENT_CHECKS:
        detail = f"{check.id} depends on the host's declared exposure and other ports. Scan the host instead."
        raise CommandError(detail, ExitCode.USAGE)
    values: dict[str, Any] = {"checks": documents, "only": [check.id], "default_logins": default_logins}
    values["intrusive"] = check.intrusive
    findings: list[Mapping[str, object]] = []

    async def collect(record: Mapping[str, object]) -> None:
        findings.append(record)

    try:
        url = parse_url(service if "://" in service else f"http://{service}")
        target = ProbeTarget(url.host, "service", port=url.port, url=url.origin if check.http else None)
        if ":" not in service and check.ports:
            service = f"{url.host}:{check.ports[0]}{url.path if check.http else ''}"
            return run_trial(name, service, default_logins=default_logins, intrusive=intrusive)
        if not TOOLS[check.tool].names_only:  # Unlike the probes' DNS client, this also reads /etc/hosts.
            target.address = str(min(socket.getaddrinfo(url.host, url.port))[4][0])
        values["start_urls"] = [str(url)]
        job = ProbeJob(
            check.id, target, ProbeOptions(TOOLS[check.tool].timeout_s, allow=ALL_NETWORKS, values=values)
        )
        result = asyncio.run(
            asyncio.wait_for(PROBES[check.tool].run_job(job, collect), job.options.timeout_s)
        )
    except (MalformedUrl, BadInput, socket.gaierror) as error:
        raise CommandError(f"Cannot check {service!r}: {error}", ExitCode.USAGE) from error
    for each in findings:
        print(escape_controls(f"Found ({check.severity}): {check.name} at {each.get('url', service)}"))
        for name in ("evidence", "transcript", "reproduction"):
            print(escape_lines(f"  {each[name]}", indent=2))
    if findings:
        return ExitCode.CHECK_FAILED
    if result.coverage.get("checks") and not result.error:
        print(f"Passed: {check.id} ran on {service} and did not match.")
        return ExitCode.OK
    print(
        escape_controls(f"Inconclusive: {result.error or 'No response matched the patterns of the check.'}")
    )
    return ExitCode.RUN_FAILED
