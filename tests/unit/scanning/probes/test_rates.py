"""Probes and external programs stay within their job's share of a rate limit."""

import asyncio
from multiprocessing import get_context
from typing import Any
from unittest.mock import patch

import pytest

from runlane.core.rate import AddressSpacer
from runlane.scanning.probes import webcrawl
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import BadInput, ProbeOptions, parse_job
from runlane.scanning.tools.adapters import nmap, nuclei
from runlane.scanning.tools.adapters.adapter import ToolContext, ToolJob
from runlane.scanning.tools.adapters.options import ToolOptions
from tests.support.scanner.probe_servers import LOOPBACK, Reply, Request, page, serve_http

JOB = ToolJob("job", "127.0.0.1", "127.0.0.1", 80, "http://127.0.0.1:80/")
CONTEXT = ToolContext("folder")
PAGES = 40


async def test_concurrent_jobs_stay_within_the_sum_of_their_shares() -> None:
    loop, arrivals = asyncio.get_running_loop(), list[float]()

    def respond(_: Request) -> Reply:
        arrivals.append(loop.time())
        return page("".join(f'<a href="/p{number}">x</a>' for number in range(PAGES)))

    async def crawl(port: int, share: int) -> None:
        target = {"host": "127.0.0.1", "kind": "host", "port": port, "tls": False, "rate_per_s": share}
        fields: dict[str, Any] = {"target": target, "options": {"allow": LOOPBACK, "intrusive": True}}
        await webcrawl.run_job(parse_job("job", fields, 60.0), emit)

    async def emit(_: object) -> None:
        pass

    shares = (40, 60)
    async with serve_http(respond) as server:
        started = loop.time()
        await asyncio.gather(*(crawl(server.port, share) for share in shares))

    assert len(arrivals) >= len(shares) * PAGES
    # Token bucket bound: the combined rate, plus a burst of one request per job.
    for number, moment in enumerate(arrivals, start=1):
        assert number <= sum(shares) * (moment - started) + len(shares) + 1e-6


def test_default_rate_of_an_address_is_shared_with_forked_processes() -> None:
    spacer = AddressSpacer()
    child = get_context("fork").Process(target=spacer.wait_s, args=("192.0.2.1", 0.1, 100.0))
    child.start()
    child.join()

    assert spacer.wait_s("192.0.2.1", 0.1, 100.0) == 10 - spacer.BURST_S
    assert min(spacer.wait_s(other, 0.1, 100.0) for other in ("192.0.2.2", "192.0.2.3")) == 0


async def test_jobs_without_a_limit_share_the_rate_of_their_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.scanning.probes.egress._ADDRESS_SPACER", AddressSpacer())
    first, second = (Egress(ProbeOptions(60), address_rate_per_s=1) for _ in range(2))

    with patch("asyncio.sleep") as sleep:
        for _ in range(100):
            await first.pace("192.0.2.9")
        sleep.reset_mock()
        await second.pace("192.0.2.9")

    sleep.assert_awaited_once()


@pytest.mark.parametrize("rate", [0, -1, "5", True, 1.5])
def test_invalid_rate_is_bad_input(rate: object) -> None:
    fields: dict[str, Any] = {"target": {"host": "a.test", "rate_per_s": rate}, "options": {}}
    with pytest.raises(BadInput, match="rate_per_s"):
        parse_job("job", fields, 60.0)


def test_external_programs_receive_the_rate_limit() -> None:
    unlimited, limited = (
        ToolOptions(values={"rate": 40}),
        ToolOptions(values={"rate": 40, "services": True}, rate_per_s=7),
    )

    nmap_argv = nmap.scan(JOB, limited, CONTEXT)[0].argv
    assert "--max-rate" in nmap_argv
    assert nmap_argv[nmap_argv.index("--max-rate") + 1] == "7"
    assert not {"-sV", "--script"} & set(nmap_argv)
    assert "--max-rate" not in nmap.scan(JOB, unlimited, CONTEXT)[0].argv
    for options, rate in ((unlimited, "40"), (limited, "7")):
        argv = nuclei.build_command([JOB], options, CONTEXT).argv
        assert argv[argv.index("-rate-limit") + 1] == rate
