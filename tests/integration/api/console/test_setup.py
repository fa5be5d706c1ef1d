"""Setup tasks in the console: ranges, definitions, schedules, uploads and actions on all matches."""

from uuid import UUID

import pytest

from activities.runs import RunActivities
from runlane.core.outcomes import Outcome
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import ConsoleClient, anonymous, form_values, links_of, signed_in, text_of
from tests.support.console.seed import FakeScanner
from tests.support.knowledge.advisories import osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = pytest.mark.integration
DEFINITION = "name: dns\r\njobs:\r\n  names:\r\n    run: dnsprobe"


async def test_a_refused_range_leads_to_the_page_on_which_an_operator_allows_it(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    for path, field in (("/runs/new", "target"), ("/targets/new", "text")):
        assert links_of(await console.submit(path, {field: "192.168.1.0/24"}), "[role=alert] a") == [
            "/policies"
        ]
    async with signed_in(api, caller.workspace_id, "admins", "bo") as admin:
        assert (await admin.http.get("/policies/ranges/new")).status_code == 403
    await console.submit("/policies/ranges/new", {"cidr": "192.168.1.0/24"})
    assert "Run started." in text_of(await console.submit("/runs/new", {"target": "192.168.1.0/24"}))


async def test_validating_a_definition_names_its_errors_and_saves_nothing(
    api: ApiHarness, console: ConsoleClient
) -> None:
    invalid = await console.submit("/workflows/new", {"definition": DEFINITION + "x", "_validate": "true"})
    assert "jobs.names.run:" in text_of(invalid, ".error")
    valid = await console.submit(invalid, {"definition": DEFINITION, "_validate": "true"})
    assert "No errors found" in text_of(valid)
    assert not await api.pool.fetch("SELECT FROM workflow_definitions")
    assert "Saved version 1." in text_of(await console.submit(valid))


async def test_the_editor_does_not_overwrite_a_version_that_it_did_not_show(
    api: ApiHarness, console: ConsoleClient
) -> None:
    saved = await console.submit("/workflows/new", {"definition": DEFINITION})
    assert "Choose another name" in text_of(
        await console.submit("/workflows/new", {"definition": DEFINITION})
    )
    editor = await console.open(f"{saved.url}/edit")
    await console.submit(editor)
    assert "has changed since" in text_of(await console.submit(editor))
    assert await api.pool.fetchval("SELECT version FROM workflow_definitions") == 2


async def test_editing_a_schedule_keeps_what_the_form_cannot_show(
    caller: Caller, console: ConsoleClient
) -> None:
    await caller.http.post("/v1/networks", json={"name": "office", "cidrs": ["10.1.0.0/16"]})
    target = await caller.http.post("/v1/targets", json={"value": "10.1.0.1", "network": "office"})
    request = {
        "name": "n",
        "every_s": 7200,
        "scope": {"targets": [target.json()["id"]]},
        "definition": {"name": "d", "jobs": {"a": {"run": "portprobe"}}},
        "config": {"a": {"ports": "22"}, "*": {"ports": "80"}},
    }
    before = (await caller.http.post("/v1/schedules", json=request)).json()
    path = f"/schedules/{before['id']}"
    assert "Schedule saved." in text_of(await console.submit(f"{path}/edit"))
    after = (await caller.http.get(f"/v1{path}")).json()
    assert (after["run"], after["spec"]) == (before["run"], before["spec"])

    edited = await console.submit(
        f"{path}/edit", {"repeat": "* * 0", "at": "07:30", "target": "b.test", "ports": ""}
    )
    assert "Every Sunday at 07:30 (UTC)" in text_of(edited)
    assert "Scope target b.test If" in text_of(edited)
    assert form_values(await console.open(f"{path}/edit"))["ports"] == [""]


async def test_a_schedule_that_scans_nothing_shows_no_scope(caller: Caller, console: ConsoleClient) -> None:
    definition = {"name": "pause", "jobs": {"a": {"run": "wait", "config": {"duration": "1h"}}}}
    request = {"name": "n", "every_s": 7200, "definition": definition}
    schedule = (await caller.http.post("/v1/schedules", json=request)).json()

    assert "Definition pause If" in text_of(await console.open(f"/schedules/{schedule['id']}"))


async def test_an_import_may_exceed_the_size_of_a_form_only_with_a_session(
    api: ApiHarness, console: ConsoleClient
) -> None:
    file = "ports.json", b'{"host": "a.test", "ip": "127.0.0.9", "port": 22}\n' + (b" " * 1023 + b"\n") * 1100
    async with anonymous(api) as stranger:
        assert (await stranger.http.post("/runs/import", files={"file": file})).status_code == 413
        assert (await stranger.http.post("/runs/import", files={"file": ("a", b"\xff")})).status_code == 401
    assert (await console.submit("/runs/import", {"_csrf": "x"}, file)).status_code == 403
    assert "Choose a file" in text_of(await console.submit("/runs/import", {"file": "a.json"}), ".error")
    assert text_of(await console.submit("/runs/import", file=("a.txt", b"hello")), "#field-file-note.error")
    broken = await console.http.post(
        "/runs/import", content=b"x", headers={"content-type": "multipart/form-data; boundary=b"}
    )
    assert broken.status_code == 400
    assert not await api.pool.fetch("SELECT FROM job_histories")
    imported = await console.submit("/runs/import", file=file)
    assert text_of(imported, "h1") == "ports.json"
    assert "Targets a.test" in text_of(imported)


async def test_an_uploaded_advisory_can_be_read(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    uploaded = await console.submit("/advisories/publications/upload", file=("/home/ana/nginx.json", osv()))
    assert "Processing nginx.json" in text_of(uploaded)
    await Pipeline(api.pool, caller.workspace_id).drain()
    article = text_of(await console.open("/advisories/article?subject=CVE-2099-1000"))
    assert "nginx.json" in article
    assert "/home/ana" not in article
    assert "/affected/0" not in article


async def test_actions_on_all_matches_follow_the_filters_beyond_the_page(
    api: ApiHarness,
    caller: Caller,
    console: ConsoleClient,
    ids: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(FakeScanner, "_scan", lambda *_: FakeResult(Outcome.FATAL, error="Refused."))
    scanner = FakeScanner(api, await enroll(api.pool, caller.workspace_id))
    await scanner.run_jobs(RunActivities(api.pool, heartbeat_s=30), UUID(ids["open_run_id"]), "ports")
    await console.submit(f"/runs/{ids['open_run_id']}/cancel")
    await api.pool.execute(
        "UPDATE run_steps SET status = 'failed' WHERE run_id = $1 AND step_id = 'ports'", ids["open_run_id"]
    )
    (retry,) = links_of(await console.open("/jobs?tool=portprobe&limit=1"), ".heading .actions a")

    assert "Queued 4 jobs." in text_of(await console.submit(retry))
    assert "Queued 0 jobs." in text_of(await console.submit(retry))
    (cancel,) = links_of(await console.open("/jobs?tool=portprobe&limit=1"), ".heading .actions a")
    copies = await api.pool.fetch(
        """SELECT count(*), jobs_total FROM jobs JOIN run_steps USING (run_id, step_id)
           WHERE retry_of IS NOT NULL GROUP BY run_id, jobs_total"""
    )
    assert [tuple(row) for row in copies] == [(4, 4)]
    steps = "SELECT array_agg(s.step_id) FROM jobs JOIN run_steps s USING (run_id) WHERE retry_of IS NOT NULL"
    assert {"ports", "http", "findings"} <= set(await api.pool.fetchval(steps))
    assert "Cancelled 0 jobs." in text_of(await console.submit(f"{cancel}&status=in_progress"))
    assert (await console.http.get(f"{cancel}&host_id={ids['host_id']}")).status_code == 400
    assert "Cancelled 4 jobs." in text_of(await console.submit(cancel))
    assert "Queued 0 work" in text_of(await console.submit("/work-items/retry-all?until=2020-01-01T00:00"))
    assert "Queued 2 work" in text_of(await console.submit("/work-items/retry-all"))
