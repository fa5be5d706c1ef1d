"""A check with `fallback_host`, on servers that reject unknown names, and behind a reverse proxy."""

from collections.abc import Callable
from typing import Any

import pytest

from runlane.scanning.probes import webcheck
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http

CHECK, NAME, PATH = "mlflow-no-auth", "ml.test", "/api/2.0/mlflow/experiments/get?experiment_id=0"
OPEN = Reply(b'{"artifact_location": "s3"}', headers={"Content-Type": "application/json"})
LOGIN = Reply(b"Log in", 401)


def reject(host: str) -> Reply:
    return Reply(f"Invalid Host header {host}".encode(), 403)


async def scan(answer: Callable[[str], Reply]) -> tuple[list[Any], list[str], list[str]]:
    """Recheck a finding. Return the findings, the verified fixes, and the names that its path was sent."""

    def get_host(request: Request) -> str:
        return next(value for name, value in request.headers.items() if name.lower() == "host").partition(
            ":"
        )[0]

    def respond(request: Request) -> Reply:
        return (
            answer(get_host(request)) if request.target == PATH else page("<title>MLflow</title>", status=404)
        )

    async with serve_http(respond) as web:
        known = [f"{CHECK} http://{NAME}:{web.port}{PATH}"]
        target = {"host": NAME, "address": web.host, "port": web.port, "tls": False, "known_findings": known}
        records, done = await run_job(webcheck.run_job, target, only=[CHECK])
    verified: Any = done.coverage["verified"]
    return list(records), verified, [get_host(each) for each in web.requests if each.target == PATH]


async def test_a_site_that_accepts_its_name_gets_no_other() -> None:
    findings, _, names = await scan(lambda host: OPEN if host == NAME else LOGIN)

    assert (len(findings), set(names)) == (1, {NAME})


@pytest.mark.parametrize("is_open", [True, False])
async def test_a_server_that_rejects_names_is_judged_by_its_address(is_open: bool) -> None:
    own = OPEN if is_open else LOGIN

    findings, verified, names = await scan(lambda host: own if host == "127.0.0.1" else reject(host))

    assert (bool(findings), bool(verified), names[0]) == (is_open, not is_open, NAME)


@pytest.mark.parametrize("default_site", [OPEN, LOGIN], ids=["open", "login"])
async def test_another_site_gives_neither_a_finding_nor_a_fix(default_site: Reply) -> None:
    findings, verified, _ = await scan(lambda host: Reply(b"Bad host", 400) if host == NAME else default_site)

    assert (findings, verified) == ([], [])
