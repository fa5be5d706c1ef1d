"""Tasks that run as steps."""

import sys
import time
from pathlib import Path
from typing import Any

from runlane_sdk import Client, Finding, Host, PermanentError, Service, current_step, task


@task(name="steps.echo")
def echo(value: Any = None, fails: bool = False, holds: bool = False) -> Any:
    """`fake_queue_worker` obeys these arguments instead of calling the task."""
    return value


@task(name="steps.describe_host")
def describe_host(host: Host, prefix: str = "") -> str:
    return prefix + host.value


@task(name="steps.describe_service")
def describe_service(service: Service) -> str:
    return f"{service.address}:{service.port}"


@task(name="steps.rate")
def rate(finding: Finding) -> str:
    if finding.host.startswith("bad."):
        raise PermanentError(f"No owner for {finding.host}.")
    return f"{finding.check_id} on {finding.host} for {current_step().input['team']}"


@task(name="steps.summarize")
def summarize(flag: str) -> dict[str, Any]:
    step = current_step()
    if not Path(flag).exists():
        raise PermanentError("The report server is down.")
    refusals = []
    for call in (
        lambda: step.result("rate"),
        lambda: step.results("side"),
        lambda: list(step.hosts(cve="x")),
    ):
        try:
            call()
        except PermanentError as error:
            refusals.append(error.code)
    return {
        "input": step.input,
        "upstream": step.upstream,
        "first": step.result("first"),
        "rated": sorted(each.value or str(each.error).splitlines()[0] for each in step.results("rate")),
        "own": sorted(each.host for each in step.findings(severity="low")),
        "all": sorted(each.host for each in Client().findings()),
        "hosts": len(list(Client().hosts(host="*.lab.test"))),
        "refusals": refusals,
    }


@task(name="steps.check", max_attempts=1)
def check(host: Host) -> int:
    sys.stdout.write(f"Checking {host.value} for version {current_step().input['version']}\n")
    if host.value.startswith("bad."):
        raise LookupError(f"No owner for <b>{host.value}</b>.")
    return 0


@task(name="steps.build", max_attempts=1)
def build() -> dict[str, str]:
    version = current_step().input["version"]
    sys.stdout.write(f"Building {version}\n")
    return {"file": f"shop-{float(version)}.tar"}


@task(name="steps.block")
def block(log: str) -> None:
    try:
        Path(log).write_text("started\n")
        time.sleep(600)
    finally:
        Path(log).write_text("stopped\n")


@task(name="steps.read")
def read(log: str) -> list[Any]:
    return [Path(log).read_text(), current_step().upstream]


@task(name="steps.charge")
def charge(cents: int, currency: str = "EUR") -> str:
    return f"{cents} {currency}"


@task(name="steps.refund")
def refund(cents: int, currency: str, result: str | None) -> None:
    pass


@task(name="steps.refund_receipt")
def refund_receipt(result: str) -> None:
    pass


@task(name="steps.deploy", concurrency=1)
def deploy(number: int) -> None:
    pass


@task(name="steps.reserve", max_attempts=10)
def reserve(sku: str = "A-1") -> None:
    pass
