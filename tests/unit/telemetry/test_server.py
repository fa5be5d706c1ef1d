"""The metrics port and the health checks behind it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import NoReturn

import httpx2
import pytest

from runlane.core.errors import Unavailable
from runlane.telemetry import health, metrics, server
from tests.support.ports import free_port
from tests.support.waiting import until


@pytest.fixture
async def http(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[httpx2.AsyncClient]:
    """A client of a metrics port, without the checks and collectors of other fixtures."""
    monkeypatch.setattr(health, "_checks", [])
    monkeypatch.setattr(metrics, "_collectors", [])
    port = free_port()
    async with (
        server.serve_metrics("test", "127.0.0.1", port),
        httpx2.AsyncClient(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60) as client,
    ):
        yield client


async def fail() -> NoReturn:
    raise ConnectionError("postgresql://user:hunter2@db")


async def test_starting_process_is_alive_but_not_ready(http: httpx2.AsyncClient) -> None:
    ready = await http.get("/readyz")

    assert (ready.status_code, ready.json()["problems"]) == (503, ["not_running"])
    assert (await http.get("/healthz?verbose")).json() == {"status": "ok"}
    assert (await http.head("/healthz")).status_code == 200
    assert (await http.get("/other")).status_code == 404
    assert (await http.post("/metrics")).status_code == 404


async def test_response_larger_than_the_socket_buffer_logs_no_error(
    http: httpx2.AsyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    body = b"#" * (16 << 20)
    monkeypatch.setattr(server, "render_metrics", lambda _: body)
    monkeypatch.setattr(server, "REQUEST_TIMEOUT_S", 60.0)

    assert len((await http.get("/metrics")).content) == len(body)
    assert (await http.get("/healthz")).status_code == 200
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


async def test_loop_is_stalled_until_it_reports_progress(
    http: httpx2.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(health, "time", SimpleNamespace(monotonic=lambda: now))

    with health.expect_progress("loop", 60):
        assert (await http.get("/readyz")).status_code == 200
        now = 61
        assert (await http.get("/readyz")).json()["problems"] == ["loop.stalled"]
        assert 'runlane_process_ready{process="test"} 0.0' in (await http.get("/metrics")).text
        health.report_progress("loop")
        assert 'runlane_process_ready{process="test"} 1.0' in (await http.get("/metrics")).text


async def test_failing_and_hanging_checks_are_named(
    http: httpx2.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "CHECK_TIMEOUT_S", 0.01)

    with health.register_check("failing", fail), health.register_check("hanging", asyncio.Future):
        response = await http.get("/readyz")

    assert response.json()["problems"] == ["failing.unavailable", "hanging.unavailable"]


async def test_failing_collector_does_not_hide_other_metrics(http: httpx2.AsyncClient) -> None:
    with metrics.register_collector(fail):
        response = await http.get("/metrics")

    assert "runlane_failed_collectors 1.0" in response.text
    assert "python_info" in response.text


async def test_client_that_trickles_its_request_is_disconnected(
    http: httpx2.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT_S", 0.2)

    with socket.create_connection(("127.0.0.1", http.base_url.port)) as client:

        def is_next_byte_rejected() -> bool:
            try:
                client.send(b"G")
            except ConnectionError:
                return True
            return False

        await until(is_next_byte_rejected)


async def test_port_in_use_names_the_setting(http: httpx2.AsyncClient) -> None:
    with pytest.raises(Unavailable, match="RUNLANE_METRICS_PORT"):
        async with server.serve_metrics("second", "127.0.0.1", http.base_url.port or 0):
            pass
