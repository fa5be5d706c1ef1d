"""Realistic data for every console page, written by the real dispatch and merge code."""

import base64
import re
import struct
import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import count, takewhile
from typing import Any, Final
from uuid import UUID

from activities.runs import AdvanceInput, RunActivities
from runlane.bridge.bus import audit_log, checkpoints, outbox
from runlane.bridge.events import EVENT_POLICY
from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.inventory.statistics.model import PROJECTED_EVENTS
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.scan_jobs.dispatch import DispatchRequest
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.work.applications import register_kinds
from runlane.workspaces import members
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.inboxes import add_key, notify, sequence_events
from tests.support.bus.projections import project_events, refresh_summaries
from tests.support.console.client import MEMBER
from tests.support.factories import INSERT_DEAD_LETTERS, insert_related_domain, insert_session
from tests.support.knowledge.advisories import osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.dispatched_run import OWNER
from tests.support.registry.run_driver import RunDriver
from tests.support.registry.task_steps import KINDS
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll
from tests.support.work.work_queue_harness import QueueHarness, item

HOSTILE: Final = '"><script>alert(1)</script><img src=x onerror=alert(1)><svg onload=alert(1)>'

STEPS: Final = {
    "subdomains": {"run": "dnsprobe"},
    "ports": {"run": "portprobe", "needs": ["subdomains"]},
    "http": {"run": "webprobe", "needs": ["ports"]},
    "urls": {"run": "webcrawl", "needs": ["http"], "tolerance": "50%"},
    "findings": {"run": "webcheck", "needs": ["http"]},
    "screenshots": {"run": "screenshot", "needs": ["http"]},
}
_SITES: Final = {
    "acme.test": ("Acme Corporation", "nginx", "1.26.2", "info", "Server version disclosed", "/"),
    "shop.acme.test": ("Acme Shop", "nginx", "1.18.0", "critical", "Environment file exposed", "/.env"),
    "ci.acme.test": ("Build dashboard", "Jetty", "9.4.43", "high", "Git repository exposed", "/.git/HEAD"),
    "files.acme.test": ("Index of /", "Apache", "2.4.49", "medium", "Directory listing enabled", "/backup/"),
}
"""By host: page title, product, version, and a finding's severity, name and path."""
_CALLS: Final = count(1_000_000)

_LOOKUPS: Final = {
    "job_id": "jobs WHERE status = 'failed'",
    "completed_job_id": "jobs WHERE step_id = 'findings'",
    "pending_job_id": "jobs WHERE status = 'pending'",
    "finding_id": "vulnerabilities WHERE severity = 'critical'",
    "other_finding_id": "vulnerabilities WHERE severity = 'high'",
    "host_id": "assets WHERE value = 'shop.acme.test'",
    "service_id": "asset_services WHERE title LIKE 'Acme Shop%'",
    "screenshot_id": "screenshots WHERE true",
    "publication_id": "knowledge_publications WHERE true",
    "letter_id": "dead_letters WHERE true",
    "key_id": "api_keys WHERE name LIKE 'CI%'",
    "notification_id": "notifications WHERE recipient LIKE 'member/%'",
    "member_id": "members WHERE invitation_expires_at IS NOT NULL",
    "session_id": "sessions WHERE member_id IN (SELECT id FROM members WHERE subject LIKE 'bo@%')",
    "own_session_id": "sessions WHERE member_id IN (SELECT id FROM members WHERE subject LIKE 'ana@%')",
    "permission_group_id": "permission_groups WHERE name LIKE 'triage%'",
}


def fill_path(path: str, ids: Mapping[str, str]) -> str:
    """Replace the parameters of a route's path."""
    return re.sub(r"\{(\w+)(:\w+)?\}", lambda match: ids[match[1]], path)


async def seed_workspace(api: ApiHarness, caller: Caller, suffix: str = "") -> dict[str, str]:
    """Fill the caller's workspace and return ids by path parameter name.

    `run_id` is a finished run and `open_run_id` a running one. `suffix`, such as `HOSTILE`, is appended to
    scanned text and, without its unprintable characters, to names.
    """
    pool, workspace_id = api.pool, caller.workspace_id
    label = "".join(filter(str.isprintable, suffix))[:80]

    async def post(path: str, **body: object) -> str:
        response = await caller.http.post(f"/v1{path}", json=body)
        assert response.is_success, response.text
        return str(response.json().get("id") or response.json().get("run_id"))

    async with pool.acquire() as conn, conn.transaction():
        member = await members.save_member(conn, workspace_id, MEMBER, members.OPERATORS)
        for lane in ("audit", "integrations", "notifications", "projection"):
            await checkpoints.ensure(conn, lane, from_oldest=True)
        await register_kinds(conn, KINDS[:1], "shop-1.0123456789ab", ["shop"])
    await add_key(pool, api.settings, workspace_id, f"CI pipeline{label}", ["runs:read", "runs:write"])
    await insert_session(pool, str(member.id))
    await insert_session(pool, await post("/members", email="bo@acme.test", group="analysts"))
    await caller.http.put(
        "/v1/permission-groups",
        json={"name": f"triage{label}", "permissions": ["inventory:read", "inventory:write"]},
    )
    target = await post("/targets", value="acme.test")
    await post("/targets/tags", scope={"targets": [target]}, add=["production", "external"])
    other_target = await post("/targets", value="127.8.0.0/28")
    worker = await enroll(pool, workspace_id)
    # The future heartbeat keeps the API from marking the worker as offline during a slow test.
    await pool.execute(
        """UPDATE workers SET name = $2, toolsets = '{probe,browser}', slots = $3,
             heartbeat_at = now() + interval '1 hour', stream_seen_at = now() + interval '1 hour'
           WHERE id = $1""",
        worker.worker_id,
        f"edge-01{label}",
        {"probe": 8, "browser": 1},
    )
    steps = {**STEPS, "ports": {"name": f"ports{label}", "run": "portprobe", "needs": ["subdomains"]}}
    scan = {"definition": {"name": f"perimeter{label}", "jobs": steps}, "scope": {"targets": [target]}}
    ids = {"target_id": target, "worker_id": str(worker.worker_id), "lane": "audit", "kind": "webhook"}
    ids["step_id"] = "urls"
    ids["digest"] = "f" * 64
    ids["related_id"] = await insert_related_domain(pool, workspace_id, "acme-brand.test")
    scanner = FakeScanner(api, worker, suffix)
    ids["run_id"] = await post("/runs", name=f"Weekly perimeter scan{label}", **scan)
    await scanner.run(ids["run_id"], STEPS)
    ids["open_run_id"] = await post("/runs", name="Release check", **scan)
    await scanner.run(ids["open_run_id"], ["subdomains"])
    ids["run_operation_id"] = await post("/run-operations", action="cancel", filter={"id": [ids["run_id"]]})
    ids["schedule_id"] = await post("/schedules", name=f"Nightly scan{label}", cron="0 2 * * *", **scan)
    ids["project_id"] = await post(
        "/projects", name=f"Shop{label}", rules=[{"kind": "domain", "value": "shop.acme.test"}]
    )
    saved = await caller.http.put("/v1/definitions", json={"definition": {"name": "weekly", "jobs": steps}})
    ids["definition_id"] = saved.json()["id"]
    listed = {"name": "registrar", "kind": "list", "url": "https://example.com/hosts.txt"}
    ids["source_id"] = (await caller.http.put("/v1/sources", json=listed)).json()["id"]
    ids["network_id"] = await post("/networks", name=f"Office{label}", cidrs=["10.1.0.0/16"])
    ids["exclusion_id"] = await post(
        "/exclusions", scope={"hosts": ["old.acme.test"]}, allow_unknown_hosts=True, reason=f"Fragile{label}"
    )
    ids["rate_id"] = (await caller.http.put("/v1/rate-limits", json={"per_second": 900_000})).json()["id"]
    ids["declaration_id"] = (await caller.http.put("/v1/declarations", json={"ports": "1-65535"})).json()[
        "id"
    ]
    ids["window_id"] = await post("/blackouts", starts_at="2099-01-01T00:00Z", ends_at="2099-01-02T00:00Z")
    ids["pause_id"] = await post("/pauses", toolset="nmap", reason=f"Firewall maintenance{label}")
    ids["integration_id"] = await post(
        "/integrations", kind="webhook", name=f"SIEM{label}", config={"url": "https://siem.example.com/hook"}
    )
    ids["delivery_id"] = await post(f"/integrations/{ids['integration_id']}/test")
    rule = {"name": f"On call{label}", "min_severity": "high", "recipients": [MEMBER]}
    ids["rule_id"] = (await caller.http.put("/v1/notifications/rules", json=rule)).json()["id"]
    ids["mute_id"] = await post(
        "/notifications/mutes", rule=rule["name"], for_s=86_400, reason=f"Move{label}"
    )
    await Pipeline(pool, workspace_id).add(
        "advisories/nginx.json", osv(fixed="1.17.0", summary=f"Request smuggling{label}")
    )
    queue = QueueHarness(pool, workspace_id)
    failed = await queue.add(
        item(1, label=f"advisories/openssh.pdf{label}"), item(2, label="advisories/nginx.pdf")
    )
    await queue.fail(*(claim.ref for claim in await queue.claim(2)), error=f"The PDF is encrypted.{suffix}")
    (waiting,) = await queue.add(item(3, after=(failed[0],)))
    ids |= {"item_id": str(failed[0]), "other_item_id": str(failed[1]), "pending_item_id": str(waiting)}
    await pool.execute(INSERT_DEAD_LETTERS, workspace_id, "integrations", "job.failed", 2)
    await run_lanes(api)
    for name, source in _LOOKUPS.items():
        statement = f"SELECT id FROM {source} AND workspace_id = $1 ORDER BY id DESC"  # noqa: S608
        found = await pool.fetchval(statement, workspace_id)
        assert found, name
        ids[name] = str(found)
    sequence = await pool.fetchval(
        "SELECT max(bus_seq) FROM audit_events WHERE workspace_id = $1", workspace_id
    )
    event_id = await pool.fetchval("SELECT event_id FROM audit_events WHERE bus_seq = $1", sequence)
    ids |= {"event_id": str(event_id), "worker_name": "shop-1.0123456789ab"}
    ids |= {"builtin_name": "builtin_only", "version": "1"}
    return ids | {"sequence": str(sequence), "other_target_id": other_target, "address": "127.9.0.2"}


async def run_lanes(api: ApiHarness) -> None:
    """Sequence new events, which wakes live pages, and write their audit, notification and summary rows."""
    async with api.pool.acquire() as conn:
        first = await checkpoints.get_last_sequence(conn) + 1
        await sequence_events(api.pool)
        events = await outbox.read(conn, first, await checkpoints.get_last_sequence(conn), 10_000)
        await audit_log.append(conn, [event for event in events if EVENT_POLICY[event.envelope.type].persist])
    envelopes = [event.envelope for event in events]
    await notify(api.pool, envelopes)
    await project_events(api.pool, [event for event in envelopes if event.type in PROJECTED_EVENTS])
    await refresh_summaries(api.pool)


@dataclass(frozen=True, slots=True)
class FakeScanner:
    """A stand-in for a run's workflow and scan worker, with results from `_SITES`."""

    api: ApiHarness
    worker: FakeScanWorker
    suffix: str = ""

    async def run(self, run_id: str, steps: Collection[str]) -> None:
        """Finish `steps`. Then open the next step, or complete the run if there is none."""
        activities = RunActivities(self.api.pool, heartbeat_s=30)
        request = AdvanceRequest(UUID(run_id), OWNER.workflow_run_id)
        await activities.advance_run(AdvanceInput(request, started_at=OWNER.started_at))
        for step in takewhile(steps.__contains__, STEPS):
            await self.run_jobs(activities, UUID(run_id), step)
            view = await activities.advance_run(AdvanceInput(replace(request, drained=[step])))
            assert {each.step_id: each.status for each in view.steps}[step] == "completed", step

    async def run_jobs(self, activities: RunActivities, run_id: UUID, step: str) -> None:
        worker = self.worker
        driver = RunDriver(self.api.pool, self.api.app.state.resources.storage, worker.workspace_id, run_id)
        request = DispatchRequest(
            run_id=run_id,
            workspace_id=worker.workspace_id,
            workflow_id=names.run_workflow_id(run_id),
            workflow_run_id=OWNER.workflow_run_id,
            owner=OWNER.workflow_run_id,
            call_number=next(_CALLS),
            max_batches={step: 10},
            min_batch_size=20,
        )
        dispatches = [UUID(batch.dispatch_id) for batch in (await activities.next_batches(request)).batches]
        for dispatch in dispatches:
            results = [(job, self._scan(step, job.spec)) for job in await driver.claim(worker, dispatch)]
            await worker.stage(await worker.delivery(dispatch, results))
        await driver.finalize(dispatches, BatchEnding.ENDED)

    def _scan(self, step: str, spec: Mapping[str, Any]) -> FakeResult:
        host, suffix = spec["host"], self.suffix
        title, product, version, severity, name, path = _SITES[host]
        origin, addresses = f"https://{host}", {site: f"127.9.0.{n}" for n, site in enumerate(_SITES, 1)}
        if spec.get("port") == 22:
            return FakeResult()
        if (step, host) == ("urls", "ci.acme.test"):
            return FakeResult(Outcome.FATAL, error=f"The server reset the connection.{suffix}")
        port = {"address": addresses[host], "protocol": "tcp"}
        ssh = {
            "service": "ssh",
            "product": "OpenSSH",
            "version": "9.2p1",
            "banner": f"SSH-2.0-OpenSSH_9.2p1{suffix}",
        }
        response = {
            "url": origin,
            "status": 200,
            "title": title + suffix,
            "server": f"{product}/{version}",
            "headers": {"server": f"{product}/{version}{suffix}", "content-type": "text/html"},
            "technologies": [{"name": product, "version": version}],
            "tls": {"subject_cn": host, "issuer_cn": f"Acme CA{suffix}", "not_after": "2031-03-01T00:00:00Z"},
        }
        finding = {
            "check": name.lower().replace(" ", "-"),
            "name": (name + suffix)[:500],
            "severity": severity,
            "url": origin + path,
            "description": f"Anyone can read {path} without signing in.{suffix}",
            "evidence": f"GET {path}\nHTTP/1.1 200 OK\nServer: {product}/{version}{suffix}",
            "remediation": "Deny access to this path, and replace any credentials that it revealed.",
            "reproduction": f"curl -i {origin}{path}",
            "cwe": ["CWE-200"],
            "references": ["javascript:alert(1)" if suffix else "https://example.com/hardening"],
        }
        hsts = {"check": "missing-hsts", "name": "HSTS header missing", "severity": "low", "url": origin}
        link = {"status": 200, "content_type": "text/html", "depth": 1, "found_in": "link"}
        query = HOSTILE.replace(" ", "/") if suffix else "news"
        records: dict[str, list[object]] = {
            "subdomains": [
                {"name": site, "records": {"A": [address]}} for site, address in addresses.items()
            ],
            "ports": [{**port, "port": 443, "tls": True}, {**port, "port": 22, **ssh}],
            "http": [response],
            "urls": [{**link, "url": f"{origin}/login"}, {**link, "url": f"{origin}/?q={query}"}],
            "findings": [finding, hsts],
            "screenshots": [{"url": origin, "png": _draw_page(host)}],
        }
        return FakeResult(records=records[step])


def _draw_page(host: str) -> str:
    """Return a 160 × 100 PNG of a page with a colored header and lines of text, in base64."""

    def chunk(body: bytes) -> bytes:
        return struct.pack(">I", len(body) - 4) + body + struct.pack(">I", zlib.crc32(body))

    header, line = zlib.crc32(host.encode()).to_bytes(4)[:3] * 160, (b"\xd8" * 360).center(480, b"\xff")
    rows = [header] * 16 + ([b"\xff" * 480] * 9 + [line] * 3) * 7
    pixels = zlib.compress(b"".join(b"\0" + row for row in rows))
    chunks = (b"IHDR" + struct.pack(">II5B", 160, 100, 8, 2, 0, 0, 0), b"IDAT" + pixels, b"IEND")
    return base64.b64encode(b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, chunks))).decode()
