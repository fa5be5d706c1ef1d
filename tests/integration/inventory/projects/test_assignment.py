"""The assignees and due dates that findings get from projects, and the messages that reach people."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date
from typing import Any
from uuid import UUID

import httpx2
import pytest
import pytest_asyncio

from lanes.sinks.integrations import IntegrationsSink
from lanes.sinks.notifications import NotificationSink
from lanes.sinks.projects import ProjectsSink
from lanes.tasks.backlogs import evaluate_projects
from runlane.alerts.integrations.model import IntegrationKind
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Actor, BusEvent, Envelope
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.inventory.findings.lifecycle import CauseKind, NotSeen, Seen
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.findings.triage import update_findings
from runlane.inventory.projects import reminders
from runlane.settings import Settings
from runlane.workspaces import members
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.bus.delivery_harness import UNREACHABLE_URL, DeliveryHarness, open_delivery_harness
from tests.support.console.client import signed_in, text_of
from tests.support.factories import LOCATE_FINDINGS
from tests.support.registry.importer import Importer
from tests.support.scanner.scan_samples import json_lines, nuclei_result
from tests.support.servers.smtp import serve_smtp

pytestmark = pytest.mark.integration

ANA, BO, CY = "ana@acme.test", "bo@acme.test", "cy@acme.test"
DAYS = {"critical": 2, "high": 30, "low": 90}


@dataclass
class Company:
    """A workspace with three members, whose lanes run only in `settle`."""

    pool: Pool
    caller: Caller
    target_id: str
    member_ids: dict[str, UUID]
    deliveries: DeliveryHarness
    handled: int = 0

    async def add_project(self, name: str, owner: str | None = ANA, **settings: object) -> str:
        body = {"name": name, "rules": [{"kind": "domain", "value": f"{name}.acme.test"}], "owner": owner}
        response = await self.caller.http.post("/v1/projects", json=body | {"days_to_fix": DAYS} | settings)
        assert response.status_code == 201, response.text
        await self.settle()
        return str(response.json()["id"])

    async def edit_project(self, project_id: str, **changes: object) -> None:
        path = f"/v1/projects/{project_id}"
        headers = {"If-Match": (await self.caller.http.get(path)).headers["ETag"]}
        (await self.caller.http.patch(path, json=changes, headers=headers)).raise_for_status()
        await self.settle()

    async def detect(self, *names: str, severity: str = "high") -> UUID:
        """Add a finding on each new host, handle their events in one batch, and return the first."""
        rows = await self.pool.fetch(
            """WITH hosts AS (
                 INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
                 SELECT $1, $2, unnest($3::text[]) || '.acme.test', '2020-01-01', now() RETURNING *)
               INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint,
                                            first_seen, last_seen)
               SELECT $1, id, 'x', 'Leak', $4, sha256(value::bytea), first_seen, last_seen FROM hosts
               RETURNING id, asset_id""",
            self.caller.workspace_id, self.target_id, names, severity,
        )  # fmt: skip
        await self.pool.execute(LOCATE_FINDINGS)
        await self.handle(
            [
                Envelope(
                    row["id"],
                    "vulnerability.detected",
                    self.caller.workspace_id,
                    f"vulnerability/{row['id']}",
                    {
                        "vulnerability_id": str(row["id"]),
                        "asset_id": str(row["asset_id"]),
                        "severity": "info",
                    },
                )
                for row in rows
            ]
        )
        await self.settle()
        return UUID(str(rows[0]["id"]))

    async def triage(
        self, finding: UUID, actor: str = CY, comment: str | None = None, **changes: Any
    ) -> None:
        audit = AuditContext(
            Actor(str(self.member_ids[actor]), "member"),
            actor,
            reason="Agreed" if "due_on" in changes else None,
        )
        async with self.pool.acquire() as conn, conn.transaction():
            await update_findings(conn, self.caller.workspace_id, [finding], changes, audit, comment)  # type: ignore[arg-type]  # plain dict
        await self.settle()

    async def end_and_return(self, finding: UUID) -> None:
        async with self.pool.acquire() as conn, conn.transaction():
            now = await conn.fetchval("SELECT clock_timestamp()")
            await apply_causes(conn, [NotSeen(finding, CauseKind.PERSON, now, "Gone.")])
            sighting = "UPDATE finding_locations SET status = 'open', ended_at = NULL WHERE finding_id = $1"
            await conn.execute(sighting, finding)
            await apply_causes(conn, [Seen(finding, CauseKind.SCAN, now)])
        await self.settle()

    async def pass_days(self, days: int) -> None:
        """Move the stored dates back, and run the sweep's parts twice."""
        await self.pool.execute(
            """UPDATE vulnerabilities SET due_on = due_on - $1::int, due_from = due_from - $1::int,
                 project_due_on = project_due_on - $1::int""",
            days,
        )
        await self.pool.execute(
            "UPDATE projects SET summarized_at = summarized_at - $1 * interval '1 day'", days
        )
        for _ in range(2):
            async with self.pool.acquire() as conn, conn.transaction():
                await reminders.send_reminders(
                    conn, await reminders.find_due_findings(conn, UUID(int=0), 100)
                )
                await reminders.send_summaries(
                    conn, await reminders.find_due_summaries(conn, UUID(int=0), 100)
                )
        await self.settle()

    async def handle(self, events: list[Envelope]) -> None:
        for sink in (ProjectsSink(), NotificationSink(), IntegrationsSink()):
            async with self.pool.acquire() as conn, conn.transaction():
                now = await conn.fetchval("SELECT clock_timestamp()")
                batch = [BusEvent(each, 1, now) for each in events if sink.accepts(each.type)]
                if relevant := batch and await sink.select_relevant(conn, batch):
                    await sink.handle(conn, relevant)

    async def read_events(self, start: int = 0) -> list[Envelope]:
        rows = await self.pool.fetch(
            """SELECT event_id, type, workspace_id, subject, data, attributes FROM outbox
               ORDER BY id OFFSET $1""",
            start,
        )
        return [Envelope(*row.values()) for row in rows]

    async def settle(self) -> None:
        while (events := await self.read_events(self.handled)) or await evaluate_projects(self.pool):
            self.handled += len(events)
            await self.handle(events)

    async def get_plan(self, finding: UUID) -> tuple[str | None, int | None]:
        """Return the assignee and the days until the finding is due."""
        (row,) = await self.pool.fetch(
            """SELECT m.subject, due_on - (now() AT TIME ZONE 'UTC')::date
               FROM vulnerabilities v LEFT JOIN members m ON m.id = v.assignee_id WHERE v.id = $1""",
            finding,
        )
        return row[0], row[1]

    async def read_inboxes(self) -> list[tuple[str, str]]:
        """Return the recipient and the start of the title of each notification, and delete them."""
        names = {f"member/{key}": name for name, key in self.member_ids.items()}
        rows = await self.pool.fetch("DELETE FROM notifications RETURNING recipient, title")
        return sorted((names.get(row[0], row[0]), row[1].partition(":")[0]) for row in rows)


@pytest_asyncio.fixture
async def company(api: ApiHarness, caller: Caller, pool: Pool, settings: Settings) -> AsyncIterator[Company]:
    async with pool.acquire() as conn, conn.transaction():
        ids = {
            name: (await members.save_member(conn, caller.workspace_id, name, members.OPERATORS)).id
            for name in (ANA, BO, CY)
        }
    async with open_delivery_harness(settings, pool, caller.workspace_id) as deliveries:
        yield Company(pool, caller, await api.add_target(caller, "acme.test"), ids, deliveries)


async def test_old_and_new_findings_get_the_owner_and_count_their_days_from_today(company: Company) -> None:
    old, outside = await company.detect("old.shop"), await company.detect("blog")
    await company.add_project("shop")
    new, info = (
        await company.detect("a.shop", severity="critical"),
        await company.detect("b.shop", severity="info"),
    )

    plans = [await company.get_plan(each) for each in (old, new, info, outside)]
    timeline = (await company.caller.http.get(f"/v1/findings/{info}/timeline")).json()["items"]

    assert plans == [(ANA, 30), (ANA, 2), (ANA, None), (None, None)]
    assert [(each["actor"], each["changes"]) for each in timeline] == [(None, {"assignee": ANA})]


@pytest.mark.slow
async def test_imported_and_entered_findings_get_the_owner_and_a_due_date(
    company: Company, api: ApiHarness
) -> None:
    await company.add_project("shop")
    importer = Importer(api, company.caller)
    entered = {"name": "Weak reset", "severity": "critical", "location": "https://a.shop.acme.test/reset"}
    await importer.finish(await company.caller.http.post("/v1/findings", json=entered))
    await importer.run(b"Title,Severity,Location\nOld library,low,b.shop.acme.test")
    await importer.run(json_lines(nuclei_result("http://c.shop.acme.test/")))
    await company.settle()

    rows = await company.pool.fetch("SELECT id, severity FROM vulnerabilities")
    assert len(rows) == 3
    assert [await company.get_plan(row["id"]) for row in rows] == [(ANA, DAYS[row[1]]) for row in rows]


async def test_renewed_invitation_to_other_projects_ends_the_ownership(company: Company) -> None:
    http, invitation = company.caller.http, {"email": "dee@acme.test", "group": "analysts"}
    (await http.post("/v1/members", json=invitation)).raise_for_status()
    projects = [await company.add_project(name, "dee@acme.test") for name in ("shop", "blog")]
    finding = await company.detect("shop")

    (await http.post("/v1/members", json=invitation | {"projects": ["blog"]})).raise_for_status()
    await company.settle()

    owners = [(await http.get(f"/v1/projects/{each}")).json()["owner"] for each in projects]
    assert (owners, await company.get_plan(finding)) == ([None, "dee@acme.test"], (None, 30))


async def test_due_date_follows_the_severity_and_restarts_only_if_the_weakness_returns(
    company: Company,
) -> None:
    await company.add_project("shop")
    finding = await company.detect("shop", severity="low")
    await company.pass_days(70)
    steps: list[dict[str, Any]] = [
        *({"severity_override": each} for each in ("high", "critical", None)),
        {"status": "false_positive"},
        {"status": "open"},
    ]

    days = []
    for changes in steps:
        await company.triage(finding, **changes)
        days.append((await company.get_plan(finding))[1])
    await company.end_and_return(finding)
    days.append((await company.get_plan(finding))[1])
    await company.triage(finding, severity_override="info")

    assert [*days, (await company.get_plan(finding))[1]] == [20, 2, 20, 20, 20, 90, None]


@pytest.mark.slow
async def test_moved_date_needs_a_reason_and_counts_only_if_earlier(
    api: ApiHarness, company: Company
) -> None:
    await company.add_project("shop")
    names = ("moved", "cleared", "fixed", "kept")
    moved, cleared, fixed, kept = [
        await company.detect(f"{each}.shop", severity="critical") for each in names
    ]
    early, lowered = (
        await company.detect("early.shop"),
        await company.detect("lowered.shop", severity="critical"),
    )
    unowned, http = await company.detect("elsewhere"), company.caller.http
    await company.pass_days(5)

    async def triage(finding: UUID, **changes: object) -> httpx2.Response:
        return await http.post(f"/v1/findings/{finding}/triage", json=changes)

    async def list_ids(name: str) -> set[UUID]:
        found = await http.get("/v1/findings", params={name: "true"})
        return {UUID(each["id"]) for each in found.json()["items"]}

    for due_on in ("2099-01-01", None):
        assert_problem(await triage(moved, due_on=due_on, comment="Later"), 422, "finding.reason")
    async with signed_in(api, company.caller.workspace_id) as console:
        refused = await console.submit("/findings/triage-all", {"due_on": "2099-01-01"})
        assert "Give a reason for moving or removing the due date of 6" in text_of(refused)
        await console.submit(f"/findings/assign?ids={moved}", {"due_on": "2099-01-01", "reason": "Vendor"})
        assert "Moved to" in text_of(await console.open("/findings?view=list&postponed=true"))
    assert (await triage(unowned, due_on="2020-01-01")).is_success  # A first date moves nothing.
    for finding, due_on in ((cleared, None), (fixed, "2099-01-01"), (early, "2020-01-01")):
        assert (await triage(finding, due_on=due_on, reason="Agreed")).is_success
    assert (await triage(lowered, severity_override=None)).status_code == 422
    await triage(lowered, severity_override="low", reason="Internal")
    await company.settle()
    async with company.pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE vulnerabilities SET tool_id = 'manual' WHERE id = $1", fixed)
    assert (await triage(fixed, status="resolved", reason="Done")).is_success

    figures = (await http.get("/v1/progress", params={"project": "shop"})).json()["total"]
    assert [figures[name] for name in ("overdue", "postponed", "fixed_late", "fixed_on_time")] == [5, 3, 1, 0]
    assert await list_ids("overdue") == {moved, cleared, kept, unowned, lowered, early}
    assert await list_ids("postponed") == {moved, cleared, lowered}
    history = "SELECT comment FROM finding_activity WHERE finding_id = $1 AND changes ->> 'due_on' ^@ '2099'"
    assert await company.pool.fetchval(history, moved) == "Vendor"


async def test_what_a_person_set_or_cleared_is_kept(company: Company) -> None:
    project = await company.add_project("shop")
    automatic, confirmed, cleared, dated = [await company.detect(f"{each}.shop") for each in "abcd"]
    await company.triage(confirmed, assignee=ANA)
    await company.triage(cleared, assignee=None, due_on=None)
    await company.triage(dated, due_on=date(2020, 1, 1))
    overdue = (await company.get_plan(dated))[1]

    await company.edit_project(project, owner=BO, days_to_fix={"high": 5})
    plans = [await company.get_plan(each) for each in (automatic, confirmed, cleared, dated)]
    for finding in (confirmed, cleared, dated):
        await company.end_and_return(finding)

    assert plans == [(BO, 5), (ANA, 5), (None, None), (BO, overdue)]
    assert [await company.get_plan(each) for each in (confirmed, cleared, dated)] == [
        (ANA, 5),
        (BO, 5),
        (BO, overdue),
    ]


async def test_oldest_owner_and_fewest_days_apply_until_the_owner_leaves(
    company: Company, api: ApiHarness
) -> None:
    project = await company.add_project("shop")
    await company.add_project("pay.shop", BO, days_to_fix={"high": 10})
    shared, own = await company.detect("pay.shop"), await company.detect("shop")
    before = await company.get_plan(shared)

    async with signed_in(api, company.caller.workspace_id, subject=BO) as console:
        await console.submit(f"/members/{company.member_ids[ANA]}/remove")
    await company.settle()

    assert before == (ANA, 10)
    assert [await company.get_plan(each) for each in (shared, own)] == [(BO, 10), (None, 30)]
    assert (await company.caller.http.get(f"/v1/projects/{project}")).json()["owner"] is None
    body = {"name": "x", "rules": [{"kind": "port", "value": "1"}], "owner": ANA}
    assert_problem(await company.caller.http.post("/v1/projects", json=body), 422, "project.owner")


async def test_messages_reach_only_their_person_once_by_inbox_and_email(company: Company) -> None:
    async with serve_smtp() as mailbox:
        config = mailbox.config | {"recipients": ["team@acme.test"]}
        email = await company.deliveries.add_integration(IntegrationKind.EMAIL, config, {})
        await company.pool.execute(
            "UPDATE integrations SET filter = $1", {"types": ["vulnerability.overdue"]}
        )
        await company.add_project("shop")
        finding = await company.detect("shop", severity="low")
        await company.triage(finding, assignee=CY, actor=CY)
        await company.triage(finding, assignee=BO)
        await company.triage(finding, comment="Ask @Ana, @bo@acme.test. Not @cy, @nobody or x@ana.")
        await company.triage(finding, comment="Any news?")
        await company.triage(finding, comment="Working on it.", actor=BO)
        for days in (86, 1, 4):
            await company.pass_days(days)
        inboxes = await company.read_inboxes()
        await company.deliveries.enqueue(*await company.read_events())
        await company.deliveries.deliver(email)

    expected = [
        (ANA, f"Assigned to {ANA}"),
        (ANA, f"{CY} mentioned {ANA}"),
        (BO, f"Assigned to {BO}"),
        (BO, "Due soon"),
        (BO, "Finding updated"),
        (BO, "Overdue"),
        (BO, f"{CY} mentioned {BO}"),
    ]
    sent = sorted(
        (each["To"], each["Subject"].replace("\u200b", "").partition(":")[0]) for each in mailbox.messages
    )
    assert inboxes == expected
    assert sent == [*expected, ("team@acme.test", "Overdue")]
    assert sorted(mailbox.recipients) == [address for address, _ in sent]


async def test_invited_owner_is_told_before_signing_in(company: Company) -> None:
    address = "Dee@Acme.test"
    await company.caller.http.post("/v1/members", json={"email": address, "group": "analysts"})
    await company.add_project("shop", owner=address)
    await company.detect("shop")

    assert [title for _, title in await company.read_inboxes()] == ["Assigned to dee@acme.test"]


async def test_limited_member_hears_only_of_their_own_project(company: Company) -> None:
    shop = await company.add_project("shop", weekly_summary=True, days_to_fix={})
    await company.pool.execute("UPDATE members SET project_ids = $2 WHERE subject = $1", ANA, [shop])
    async with serve_smtp() as mailbox:
        email = await company.deliveries.add_integration(IntegrationKind.EMAIL, mailbox.config, {})
        await company.pool.execute("UPDATE integrations SET filter = $1", {"types": ["job.failed"]})
        await company.detect("shop")
        await company.triage(await company.detect("blog"), comment="@ana")
        await company.pass_days(7)
        await company.deliveries.deliver(email)

    body = {"name": "blog", "rules": [{"kind": "port", "value": "1"}], "owner": ANA}
    assert await company.read_inboxes() == [(ANA, f"Assigned to {ANA}"), (ANA, "Weekly summary of shop")]
    assert sorted(each["Subject"].split()[0] for each in mailbox.messages) == ["Assigned", "Weekly"]
    assert_problem(await company.caller.http.post("/v1/projects", json=body), 422, "project.owner")


async def test_ambiguous_mention_is_refused(company: Company) -> None:
    async with company.pool.acquire() as conn, conn.transaction():
        await members.save_member(conn, company.caller.workspace_id, "ana@other.test", members.OPERATORS)

    with pytest.raises(Invalid, match="'@ana' matches several members"):
        await company.triage(await company.detect("shop"), comment="@ana")


async def test_short_mention_by_a_limited_member_ignores_other_teams(
    company: Company, api: ApiHarness
) -> None:
    shop, blog = [await company.add_project(name, None) for name in ("shop", "blog")]
    finding, twin = await company.detect("shop"), "ana@other.test"
    async with company.pool.acquire() as conn, conn.transaction():
        await members.save_member(conn, company.caller.workspace_id, twin, members.OPERATORS)
    for name, project in ((CY, shop), (BO, blog), (twin, blog)):
        await company.pool.execute("UPDATE members SET project_ids = $2 WHERE subject = $1", name, [project])

    async with signed_in(api, company.caller.workspace_id, subject=CY) as console:
        await console.submit(f"/findings/comment?ids={finding}", {"comment": f"@ana @bo @{twin}"})

    events = [each for each in await company.read_events() if each.type == "vulnerability.mentioned"]
    assert {each.data["member"] for each in events} == {ANA, twin}


async def test_digests_and_summaries_keep_to_their_project_and_person(company: Company) -> None:
    async with serve_smtp() as mailbox:
        email = await company.deliveries.add_integration(IntegrationKind.EMAIL, mailbox.config, {})
        await company.pool.execute("UPDATE integrations SET filter = $1", {"types": ["job.failed"]})
        shop = await company.add_project("shop", weekly_summary=True)
        await company.add_project("blog", BO)
        chat = await company.deliveries.add_chat(UNREACHABLE_URL)
        wanted = {"types": ["vulnerability.overdue"], "scope": {"projects": [shop]}}
        await company.pool.execute("UPDATE integrations SET filter = $2 WHERE id = $1", chat, wanted)
        await company.detect("a.shop", "b.shop", "a.blog", "b.blog", "c.blog", severity="critical")
        await company.pass_days(7)
        await company.deliveries.make_due(email)
        await company.deliveries.deliver(email)

    sent = [(each["To"], each.get_content().replace("\u200b", "")) for each in mailbox.messages]
    [summary] = [text for _, text in sent if text.startswith("Weekly summary of shop: 2 open, 2 overdue")]
    rows = await company.pool.fetch("SELECT * FROM deliveries WHERE integration_id = $1 ORDER BY type", chat)
    assert sorted((to, ".shop" in text, ".blog" in text) for to, text in sent) == [
        (ANA, False, False), *[(ANA, True, False)] * 2, *[(BO, False, True)] * 2,
    ]  # fmt: skip
    assert "High or critical: 2" in summary
    assert [(row["type"], row["events"]) for row in rows] == [
        ("project.summarized", 1),
        ("vulnerability.overdue", 2),
    ]
    assert all(".shop." in entry["title"] for entry in rows[1]["entries"])
    assert (ANA, "Weekly summary of shop") in await company.read_inboxes()
    channels = (await company.caller.http.get(f"/v1/projects/{shop}")).json()["channels"]
    assert [each["id"] for each in channels] == [str(chat)]


async def test_console_shows_who_owns_what(company: Company, api: ApiHarness) -> None:
    owned, _ = await company.detect("www.shop"), await company.detect("blog")
    host = await company.pool.fetchval("SELECT asset_id FROM vulnerabilities WHERE id = $1", owned)
    async with signed_in(api, company.caller.workspace_id) as console:
        form = {
            "name": "shop",
            "domain": "shop.acme.test",
            "owner": ANA,
            "days_high": "0",
            "weekly_summary": "on",
        }
        await console.submit("/projects/new", form)
        await company.settle()
        project = await company.pool.fetchval("SELECT id FROM projects")
        schedule = {
            "name": "nightly",
            "cron": "0 2 * * *",
            "definition": "domain_discovery",
            "scope": {"projects": ["shop"]},
        }
        (await company.caller.http.post("/v1/schedules", json=schedule)).raise_for_status()
        paths = ("/projects", f"/projects/{project}", f"/inventory/hosts/{host}", f"/findings/{owned}", "/")
        listed, page, *details, overview = [text_of(await console.open(path)) for path in paths]

    assert ("blog.acme.test" in listed, "www.shop.acme.test" in listed) == (True, False)
    assert f"{ANA} Days to fix Critical 7, High 0, Medium 90, Low 180 Weekly summary On Mondays" in page
    assert "nightly" in page
    assert "Critical 0 High 1 Medium 0 Low 0 Overdue 0" in page
    assert "No public CVE data is loaded" in overview
    assert all(f"Project shop Project owner {ANA}" in each for each in details)
    assert "Overdue 0 No due date: 1" in overview
