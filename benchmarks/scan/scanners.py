"""Runs Runlane and the bare programs, and reads their output into a common form."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from benchmarks.scan.hosts import NETWORK
from benchmarks.scan.scoring import Finding, ScanResults
from runlane.scanning.tools.products import normalize_service

RUNLANE: Final = str(Path(sys.executable).with_name("runlane"))
_DESCRIPTIVE_SCRIPTS: Final = re.compile(
    "http-(title|server-header|robots|methods|auth|open-proxy)|fingerprint-strings|mysql-info|smtp-commands"
)
"""nmap scripts that name a product whether or not it is weak. The output of any other one can score."""

_SCRIPT_FAILURE: Final = re.compile("error|requires auth|NOAUTH|failed|doesn't seem", re.IGNORECASE)
_SMB_PORT: Final = 445


@contextmanager
def start_runlane(folder: Path, program: str = RUNLANE) -> Iterator[None]:
    """Run a new installation in the folder."""
    log_path = folder / "runlane.log"
    with log_path.open("wb") as log:
        process = subprocess.Popen([program, "up", "--allow", NETWORK], cwd=folder, stdout=log, stderr=log)
    try:
        command = [program, "worker", "list"]
        add_target = [program, "target", "create", "unscanned.example.test"]  # Starts the scan worker.
        while b"online" not in subprocess.run(command, cwd=folder, capture_output=True, check=False).stdout:
            if process.poll() is not None:
                raise RuntimeError(f"Runlane did not start:\n{log_path.read_text()}")
            subprocess.run(add_target, cwd=folder, capture_output=True, check=False)
            time.sleep(2)
        time.sleep(10)  # The first sweeps of a new installation are no part of a scan.
        yield
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


def run_runlane(folder: Path, *arguments: str) -> ScanResults:
    report = json.loads(_read_output([RUNLANE, "scan", "--json", *arguments], folder))
    return ScanResults(
        {
            (host, row["port"]): row["service"]
            for row in report["services"]
            for host in (row["host"], *row["other_hosts"])
            if row["protocol"] == "tcp"
        },
        [
            Finding(
                row["host"],
                row["port"],
                "{check_id} {name} {location}".format(**row),
                row["severity"] != "low",
            )
            for row in report["findings"]
            if row["severity"] != "info"
        ],
        ["{change} {location} {name} {detail}".format(**row) for row in report["diff"]["changes"]],
    )


def run_nmap(*arguments: str) -> ScanResults:
    results = ScanResults()
    output = _read_output(["nmap", "-n", "-Pn", "-sT", "-T4", "-oX", "-", *arguments])
    for host in ElementTree.fromstring(output).iter("host"):  # noqa: S314
        name = next((each.attrib["name"] for each in host.iter("hostname")), None)
        name = name or next(host.iter("address")).attrib["addr"]
        results.findings += _read_scripts(name, _SMB_PORT, host.findall("hostscript/script"))
        for port in host.findall("ports/port/state[@state='open']/.."):
            number, service = int(port.attrib["portid"]), port.find("service[@method='probed']")
            protocol = None if service is None else normalize_service(service.attrib["name"])
            results.services[name, number] = protocol
            results.findings += _read_scripts(name, number, port.findall("script"))
    return results


def run_httpx(services: Iterable[tuple[str, int]], resolver: str) -> ScanResults:
    inputs = {f"{host}:{port}": (host, port) for host, port in services}
    options = "-json -silent -disable-update-check -title -tech-detect -tls-grab -retries 1"
    output = _read_output(["httpx", *options.split(), "-r", resolver, "-u", ",".join(inputs)])
    results = ScanResults()
    for row in map(json.loads, output.splitlines()):
        results.services[inputs[row["input"]]] = "http"
        if row.get("tls", {}).get("expired"):
            results.findings.append(Finding(*inputs[row["input"]], "expired", is_serious=False))
    return results


def _read_scripts(host: str, port: int, scripts: Iterable[ElementTree.Element]) -> Iterator[Finding]:
    for script in scripts:
        text = "{id} {output}".format(**script.attrib)
        if not _DESCRIPTIVE_SCRIPTS.match(text) and not _SCRIPT_FAILURE.search(text[:200]):
            yield Finding(host, port, text, "State: VULNERABLE" in text)


def _read_output(command: Sequence[str], folder: Path | None = None) -> str:
    done = subprocess.run(command, cwd=folder, input="", capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{command[0]} exited with {done.returncode}:\n{done.stderr[-4_000:]}")
    return done.stdout
