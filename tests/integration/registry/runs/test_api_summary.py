"""The summary of what a finished run did not scan."""

import pytest

from tests.support.api_harness import ApiHarness, Caller

pytestmark = [pytest.mark.integration, pytest.mark.ci]


async def start_port_scan(api: ApiHarness, caller: Caller, target: str) -> str:
    steps = {"ports": {"run": "portprobe"}, "http": {"run": "webprobe", "needs": ["ports"]}}
    body = {
        "definition": {"name": "scan", "jobs": steps},
        "scope": {"targets": [await api.add_target(caller, target)]},
    }
    return str((await caller.http.post("/v1/runs", json=body)).json()["run_id"])


async def test_summary_counts_excluded_and_cancelled_jobs(api: ApiHarness, caller: Caller) -> None:
    await caller.http.post(
        "/v1/exclusions", json={"scope": {"hosts": ["127.9.0.0/31"]}, "allow_unknown_hosts": True}
    )
    run_id = await start_port_scan(api, caller, "127.9.0.0/27")
    await caller.http.post(f"/v1/runs/{run_id}/cancel", json={"reason": "Wrong range"})

    summary = (await caller.http.get(f"/v1/runs/{run_id}")).json()["summary"]
    report = (await caller.http.get("/v1/report", params={"run": run_id})).json()

    assert [
        (gap["step_id"], gap["reason"], gap["jobs"], len(gap["subjects"])) for gap in summary["gaps"]
    ] == [
        ("ports", "cancelled", 30, 20),
        ("ports", "out_of_scope", 2, 2),
        ("http", "cancelled", 0, 0),
    ]
    assert summary["gaps"][0]["subjects"][0]["detail"] == "Wrong range"
    assert "cancelled" in summary["warning"]
    assert len(report["summary"]["gaps"][0]["subjects"]) == 30


@pytest.mark.breaks_invariants  # Rows are changed without their events.
async def test_run_whose_jobs_all_failed_shows_their_errors(api: ApiHarness, caller: Caller) -> None:
    run_id = await start_port_scan(api, caller, "127.9.0.1")
    await api.pool.execute(
        """UPDATE jobs SET status = 'failed', reason = 'fatal', attempt = 1, completed_at = now();
           UPDATE job_histories SET status = 'completed', started_at = now(), closed_at = now();
           INSERT INTO job_error_logs (workspace_id, job_id, attempt, outcome, message, digest)
           SELECT workspace_id, id, 1, 'fatal', 'No raw sockets.', sha256('') FROM jobs"""
    )

    summary = (await caller.http.get(f"/v1/runs/{run_id}")).json()["summary"]
    sarif = (await caller.http.get("/v1/report", params={"run": run_id, "format": "sarif"})).json()

    assert summary["warning"] == "No host was reached, so nothing was scanned."
    assert summary["gaps"][0]["subjects"][0]["detail"] == "No raw sockets."
    assert sarif["runs"][0]["invocations"][0]["executionSuccessful"] is False


@pytest.mark.breaks_invariants
@pytest.mark.parametrize(("is_open", "reasons"), [(True, ["unreachable"]), (False, [])])
async def test_service_found_closed_is_not_a_gap(
    api: ApiHarness, caller: Caller, is_open: bool, reasons: list[str]
) -> None:
    run_id = await start_port_scan(api, caller, "127.9.0.1")
    await api.pool.execute(
        """INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
           SELECT workspace_id, id, 80, 'tcp', now(), now() FROM assets;
           UPDATE jobs SET status = 'completed', reason = 'unreachable', attempt = 1, completed_at = now(),
             service_id = (SELECT id FROM asset_services)"""
    )
    await api.pool.execute(
        """INSERT INTO run_observations
             (workspace_id, run_id, entry_id, asset_id, kind, is_present, observed_at)
           SELECT workspace_id, run_id, service_id, asset_id, 'service', $1, now() FROM jobs""",
        is_open,
    )

    report = (await caller.http.get("/v1/report", params={"run": run_id})).json()

    assert [gap["reason"] for gap in report["summary"]["gaps"]] == reasons
