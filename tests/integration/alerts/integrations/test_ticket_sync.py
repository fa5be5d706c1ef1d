"""Tickets in both directions, against a real Gitea and against stand-ins for the other trackers."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.alerts.integrations import tickets
from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.ticket_sync.handlers import SYNC
from runlane.alerts.integrations.ticket_sync.sync import TicketSyncer
from runlane.maintenance import restore
from runlane.maintenance.model import SweepPart
from runlane.processes.queue_worker import run_queue_worker
from runlane.registry.scans import rescans
from runlane.settings import Settings
from runlane.work.functions import CallContext, WorkerFunctions
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.api_resources import insert_findings
from tests.support.bus.delivery_harness import DeliveryHarness, open_delivery_harness
from tests.support.bus.receivers import LOOPBACK, Received, Reply, receiver
from tests.support.bus.trackers import CONFIGS, JIRA_GATEWAY, KINDS, TRACKERS, FakeTracker, now
from tests.support.registry.sweep_harness import open_sweep_harness
from tests.support.scanner.leaky_site import open_site
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.servers.gitea import Gitea, Repository, run_gitea
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

GITEA = IntegrationKind.GITEA
every_tracker = pytest.mark.parametrize("team", [GITEA, *KINDS], indirect=True)
gitea_only = pytest.mark.parametrize("team", [GITEA], indirect=True)
GITHUB_IN_CI = pytest.param(IntegrationKind.GITHUB, marks=pytest.mark.ci)
gitea_and_github = pytest.mark.parametrize("team", [GITEA, GITHUB_IN_CI], indirect=True)
every_tracker_and_github_in_ci = pytest.mark.parametrize(
    "team",
    [GITEA, GITHUB_IN_CI, *(each for each in KINDS if each is not IntegrationKind.GITHUB)],
    indirect=True,
)
RETESTS = "SELECT count(*) FROM job_histories WHERE rescan_of IS NOT NULL"
ADD_MEMBER = "INSERT INTO members (workspace_id, subject) VALUES ($1, 'ana@example.com') RETURNING id"
TOLD_MEMBERS = "SELECT array_agg(data ->> 'member_id') FROM outbox WHERE type = 'vulnerability.updated'"


@pytest.fixture
def settings(settings: Settings) -> Settings:
    return settings.model_copy(update={"outbound_allowed_networks": "127.0.0.0/8"})


@pytest.fixture(scope="module")
def gitea(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gitea]:
    with run_gitea(tmp_path_factory.mktemp("gitea")) as server:
        yield server


@dataclass
class Network:
    """The way to a tracker, with its faults."""

    tracker: FakeTracker | Repository
    refusal: Reply | None = None
    is_slow: bool = False
    """Whether writes time out, and take effect only in `catch_up`."""
    late: list[Received] = field(default_factory=list)
    replayed: Reply | None = None
    """The response to every request for a list of changes."""
    last_list: Reply | None = None

    def respond(self, request: Received) -> Reply:
        if self.refusal:
            return self.refusal
        is_read = request.method == "GET" or b'"jql"' in request.body or b'"query(' in request.body
        if self.is_slow and not is_read:
            self.late.append(request)
            return Reply(504)
        if "page=1" in request.target.split("&") or b"updated >=" in request.body or b'"gte"' in request.body:
            self.last_list = self.replayed or self.tracker.respond(request)
            return self.last_list
        return self.tracker.respond(request)

    def catch_up(self) -> None:
        self.is_slow = False
        assert self.late
        while self.late:
            self.tracker.respond(self.late.pop(0))


@dataclass
class Team:
    """A workspace with two findings and a tracker. No worker runs, so the tests end its retests."""

    caller: Caller
    harness: DeliveryHarness
    network: Network
    tracker: FakeTracker | Repository
    integration_id: UUID
    finding_id: str
    other_id: str

    async def request(self, finding_id: str = "", **body: str) -> None:
        path = f"/v1/findings/{finding_id or self.finding_id}/tickets"
        response = await self.caller.http.post(path, json=body)
        assert response.status_code == 202, response.text
        await self.deliver()

    async def deliver(self) -> None:
        await self.harness.make_due(self.integration_id)
        await self.harness.deliver(self.integration_id)

    async def sync(self, workspace_id: UUID | None = None) -> None:
        functions = WorkerFunctions()
        TicketSyncer(self.harness.keyring, LOOPBACK).register(functions)
        call = CallContext(self.harness.pool, workspace_id or self.caller.workspace_id, uuid4())
        await functions.call(call, SYNC.name, f'{{"integration_id": "{self.integration_id}"}}')

    async def ticket(self, finding_id: str = "") -> Any:
        [ticket] = (await self.caller.http.get(f"/v1/findings/{finding_id or self.finding_id}")).json()[
            "tickets"
        ]
        return ticket

    async def retests(self) -> int:
        return int(await self.harness.pool.fetchval(RETESTS))

    async def end_retests(self, *, is_seen: bool) -> None:
        for row in await self.harness.pool.fetch("SELECT id FROM job_histories WHERE closed_at IS NULL"):
            assert (await self.caller.http.post(f"/v1/runs/{row['id']}/cancel")).is_success
        if is_seen:
            await self.harness.pool.execute("UPDATE vulnerabilities SET last_seen = clock_timestamp()")
        await self.sync()


@pytest.fixture
async def team(request: pytest.FixtureRequest, api: ApiHarness, caller: Caller) -> AsyncIterator[Team]:
    kind = request.param
    tracker: FakeTracker | Repository
    if kind is GITEA:
        tracker = repository = request.getfixturevalue("gitea").add_repository()
        config, token = {"repository": repository.name}, repository.server.token
    else:
        tracker, config, token = TRACKERS[kind](), dict(CONFIGS[kind]), f"token-of-{kind}"
    network = Network(tracker)
    await api.add_target(caller)
    ids = await insert_findings(api, caller.workspace_id)
    async with (
        receiver(network.respond) as server,
        open_delivery_harness(api.settings, api.pool, caller.workspace_id) as harness,
    ):
        url = f"http://127.0.0.1:{server.port}" + ("/graphql" if kind is IntegrationKind.LINEAR else "")
        config["url" if kind in {GITEA, IntegrationKind.JIRA} else "api_url"] = url
        integration_id = await harness.add_integration(kind, config, {"token": token})
        yield Team(
            caller, harness, network, tracker, integration_id, ids["finding_id"], ids["other_finding_id"]
        )


async def test_closing_a_ticket_retests_a_real_server_until_it_is_fixed(
    gitea: Gitea, full_deployment: WorkerHarness, tmp_path: Path
) -> None:
    pool, repository, stop = full_deployment.pool, gitea.add_repository(), asyncio.Event()
    settings, config = full_deployment.settings, {"url": gitea.url, "repository": repository.name}
    is_idle = """SELECT NOT EXISTS (SELECT FROM work_items WHERE kind = 'sync_tickets' AND status <> 'done')
        AND NOT EXISTS (SELECT FROM job_histories WHERE closed_at IS NULL)
        AND NOT EXISTS (SELECT FROM deliveries WHERE state = 'pending')"""
    async with (
        open_site(full_deployment, tmp_path) as site,
        open_delivery_harness(settings, pool, full_deployment.workspace_id) as harness,
        open_sweep_harness(settings, pool) as sweeps,
        asyncio.TaskGroup() as group,
    ):
        group.create_task(run_queue_worker(settings, stop))

        async def close() -> tuple[bool, str, str]:
            await repository.close()
            for _ in ("start", "report"):
                await sweeps.sweep(SweepPart.TICKETS)
                await until(lambda: pool.fetchval(is_idle))
            finding, (is_open, comments) = (
                await site.run(f"finding show {site.finding_id}"),
                repository.read(),
            )
            assert finding["tickets"][0]["state"] == ("open" if is_open else "closed")
            return is_open, comments[-1].partition(":")[0], finding["status"]

        await harness.add_integration(GITEA, config, {"token": gitea.token})
        assert (await site.run(f"finding ticket {site.finding_id}"))["state"] == "requested"
        await until(lambda: pool.fetchval(is_idle))
        shown = await site.terminal.run("finding", "show", site.finding_id)
        assert f"gitea: open, {gitea.url}/{repository.name}/issues/1" in shown.out
        assert "**Fix:** " in gitea.call("GET", f"/repos/{repository.name}/issues/1")["body"]

        assert await close() == (True, "Retest failed, still present", "open")
        site.serve("")
        assert await close() == (False, "Retest passed, fixed", "resolved")
        assert (len(repository.read()[1]), await pool.fetchval(RETESTS)) == (2, 2)
        stop.set()


@every_tracker_and_github_in_ci
async def test_tracker_that_is_down_slow_or_outdated_loses_and_repeats_nothing(team: Team) -> None:
    network, pool = team.network, team.harness.pool
    network.is_slow = True
    await team.request()
    assert await pool.fetchval("SELECT due_at > now() + interval '1 minute' FROM deliveries")
    network.catch_up()
    await team.request()
    assert (await team.ticket())["url"].endswith("1")

    await team.tracker.close()
    network.refusal = Reply(503)
    for _ in range(2):
        await team.sync()
    assert (await team.ticket())["error"] == "The tracker responded with 503."
    assert await team.harness.list_events("integration.sync.failed") == ["integration.sync.failed"]
    network.refusal = None
    for _ in range(2):
        await team.sync()
    assert (await team.retests(), (await team.ticket())["error"]) == (1, None)

    while_closed = network.last_list
    await team.end_retests(is_seen=True)
    for _ in ("comment", "reopen"):
        network.is_slow = True
        await team.deliver()
        network.catch_up()
    await team.deliver()
    network.replayed = while_closed
    await team.sync()
    await team.deliver()

    is_open, [comment] = team.tracker.read()
    assert "Retest failed" in comment
    assert (is_open, await team.retests(), (await team.ticket())["state"]) == (True, 1, "open")


@gitea_only
async def test_result_outlasts_an_outage_that_uses_up_its_retries(team: Team) -> None:
    await team.request()
    await team.tracker.close()
    await team.sync()
    team.network.refusal = Reply(503)
    await team.end_retests(is_seen=True)
    for _ in range(8):
        await team.deliver()
    assert (await team.harness.states(team.integration_id))[-1] == "failed/8/503"

    team.network.refusal = None
    await team.sync()
    await team.deliver()
    assert team.tracker.read()[0]

    await team.tracker.close()
    path, since = f"/v1/integrations/{team.integration_id}/replay", {"since": "2020-01-01T00:00Z"}
    assert (await team.caller.http.post(path, json=since)).json()["deliveries"] == 2
    await team.deliver()
    is_open, comments = team.tracker.read()
    assert (is_open, len(comments)) == (False, 1)


@gitea_and_github
async def test_retest_that_could_not_check_reopens_nothing_until_a_scan_sees_it(team: Team) -> None:
    await team.request()
    await team.tracker.close()
    await team.sync()
    for _ in range(2):
        await team.end_retests(is_seen=False)
    await team.deliver()
    is_open, [comment] = team.tracker.read()
    assert not is_open
    assert comment.startswith("Retest could not check it")

    for _ in range(2):
        await team.end_retests(is_seen=True)
    await team.deliver()
    is_open, [_, comment] = team.tracker.read()
    assert (is_open, await team.retests()) == (True, 1)
    assert "A later scan found it again." in comment


@gitea_and_github
async def test_retest_that_cannot_start_is_reported_and_a_settled_finding_needs_none(team: Team) -> None:
    await team.request()
    await team.request(team.other_id)
    await team.harness.pool.execute("UPDATE vulnerabilities SET tool_id = 'some-connector'")
    accept = {"status": "accepted", "reason": "Known"}
    assert (await team.caller.http.post(f"/v1/findings/{team.other_id}/triage", json=accept)).is_success
    for number in (2, 1):
        await team.tracker.close(number)
    for _ in range(2):
        await team.sync()
    await team.deliver()

    finding = (await team.caller.http.get(f"/v1/findings/{team.finding_id}")).json()
    assert finding["status"] == "closed"
    is_open, [comment] = team.tracker.read()
    assert (is_open, team.tracker.read(2), await team.retests()) == (False, (False, []), 0)
    assert "cannot repeat it alone" in comment


@every_tracker_and_github_in_ci
async def test_linked_ticket_on_a_later_page_retests_each_of_its_findings(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rescans, "MAX_AUTOMATIC_RETESTS", 1)
    await team.request()
    url = (await team.ticket())["url"]
    await team.request(team.other_id)
    await team.request(team.other_id, link=url)
    assert (await team.ticket(team.other_id))["url"] == url
    await team.request(team.other_id, link=f"{url}9")
    assert (await team.ticket(team.other_id))["error"].startswith("The tracker has no ticket")
    for _ in range(2):
        team.tracker.add()
    await team.tracker.close()

    await team.sync(uuid4())
    assert await team.retests() == 0
    await team.sync()
    assert await team.retests() == 1
    await team.end_retests(is_seen=False)
    assert await team.retests() == 2


@gitea_only
async def test_tickets_are_also_read_one_by_one(team: Team) -> None:
    await team.request()
    await team.request(team.other_id)
    team.tracker.delete()
    await team.tracker.close(2)
    team.network.replayed = Reply(body=b"[]")
    await team.harness.pool.execute("UPDATE tickets SET checked_at = now() - interval '2 hours'")

    await team.sync()

    assert ((await team.ticket())["state"], await team.retests()) == ("missing", 1)
    await team.request()
    assert (await team.ticket())["state"] == "open"


@gitea_only
async def test_issue_with_the_same_number_in_another_repository_is_left_alone(
    team: Team, gitea: Gitea
) -> None:
    await team.request()
    other = gitea.add_repository()
    other.add()
    await other.close()
    await team.harness.pool.execute(
        "UPDATE integrations SET config = config || $1", {"repository": other.name}
    )

    await team.sync()

    assert await team.retests() == 0


@pytest.mark.parametrize("team", [GITHUB_IN_CI], indirect=True)
async def test_exposure_that_ends_and_returns_without_an_event_moves_its_ticket(team: Team) -> None:
    await team.request()
    change = """UPDATE vulnerabilities SET verdict = 'possible', upgrade = 'Upgrade nginx', status = $1,
        ended_at = CASE WHEN $2 THEN now() END"""
    await team.harness.pool.execute(change, "resolved", True)
    for _ in range(2):
        await team.sync()
        await team.deliver()
    assert (team.tracker.read(), await team.retests()) == ((False, []), 0)

    await team.harness.pool.execute(change, "open", False)
    for _ in range(2):
        await team.sync()
    assert await team.retests() == 1


@pytest.mark.parametrize("team", [GITHUB_IN_CI], indirect=True)
async def test_closed_ticket_of_an_exposure_reports_the_whole_upgrade(team: Team) -> None:
    await team.request()
    await team.harness.pool.execute(
        """UPDATE vulnerabilities SET verdict = 'affected', upgrade = 'Upgrade nginx',
           service_id = (SELECT id FROM asset_services LIMIT 1)"""
    )
    await team.tracker.close()

    await team.sync()

    reported = await team.harness.pool.fetchval("SELECT count(fix_reported_at) FROM vulnerabilities")
    assert (reported, await team.retests()) == (2, 1)


@pytest.mark.parametrize("team", [GITHUB_IN_CI], indirect=True)
async def test_sync_respects_retry_after_and_is_queued_once(team: Team) -> None:
    await team.request()
    await team.tracker.close()
    team.network.refusal = Reply(429, headers={"Retry-After": "3600"})
    await team.sync()
    team.network.refusal = None
    await team.sync()
    assert await team.retests() == 0

    async with team.harness.pool.acquire() as conn, conn.transaction():
        queued = [await tickets.queue_syncs(conn, [team.integration_id]) for _ in range(2)]
    assert queued == [[team.integration_id], []]


@pytest.mark.parametrize("team", [IntegrationKind.GITHUB], indirect=True)
async def test_ticket_that_was_created_after_a_backup_is_found_after_the_restore(team: Team) -> None:
    await team.request()
    async with team.harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("DELETE FROM tickets; DELETE FROM deliveries")
    assert (await team.caller.http.post(f"/v1/findings/{team.finding_id}/tickets", json={})).is_success

    async with team.harness.pool.acquire() as conn, conn.transaction():
        await restore.hold_work(conn)
        await restore.release_work(conn)
    await team.deliver()

    assert isinstance(team.tracker, FakeTracker)
    assert ((await team.ticket())["state"], len(team.tracker.issues)) == ("open", 1)


@pytest.mark.parametrize("team", [IntegrationKind.GITHUB], indirect=True)
async def test_requested_ticket_names_the_host(team: Team) -> None:
    await team.request()

    assert isinstance(team.tracker, FakeTracker)
    assert " on found.lab.test" in team.tracker.issues[0].fields["title"]


@pytest.mark.parametrize("team", [GITHUB_IN_CI], indirect=True)
async def test_invalid_request_names_a_remedy(team: Team) -> None:
    http, path = team.caller.http, f"/v1/findings/{team.finding_id}/tickets"
    for link in ("https://github.test/acme/other/issues/1", "https://github.test/acme/app/pull/1", "SEC-1"):
        assert_problem(await http.post(path, json={"link": link}), 422, "ticket.link")
    assert_problem(await http.post(path, json={"integration": "jira"}), 404, "tracker.not_found")
    await team.harness.add_integration(IntegrationKind.JIRA, {}, {})
    assert_problem(await http.post(path, json={}), 422, "ticket.tracker")
    await http.post(f"/v1/findings/{team.finding_id}/triage", json={"status": "accepted", "reason": "Known"})
    assert_problem(await http.post(path, json={"integration": "github"}), 409, "ticket.not_needed")


@pytest.mark.ci
@pytest.mark.parametrize("reason", ["not_planned", "duplicate", "inactive"])
@pytest.mark.parametrize("team", KINDS, indirect=True)
async def test_closure_that_is_no_fix_keeps_the_finding_open_and_tells_its_assignee_once(
    team: Team, reason: str
) -> None:
    pool, tracker = team.harness.pool, team.tracker
    assert isinstance(tracker, FakeTracker)
    member_id = await pool.fetchval(ADD_MEMBER, team.caller.workspace_id)
    await pool.execute("UPDATE vulnerabilities SET assignee_id = $1", member_id)
    await team.request()

    await tracker.close(reason=reason)
    for _ in range(3):
        await team.sync()
        await team.deliver()

    finding = await pool.fetchrow("SELECT * FROM vulnerabilities WHERE id = $1", UUID(team.finding_id))
    assert (finding["status"], finding["fix_reported_at"], await team.retests()) == ("open", None, 0)
    is_open, [comment] = tracker.read()
    assert not is_open
    assert "which is not a fix" in comment
    assert await pool.fetchval(TOLD_MEMBERS) == [str(member_id)]

    # Jira keeps the time of the closure when only the resolution changes.
    tracker.issues[0].reason, tracker.issues[0].updated_at = "completed", now()
    await team.sync()
    assert await team.retests() == 1


async def use_gateway(team):
    await team.harness.pool.execute(
        "UPDATE integrations SET config = config || jsonb_build_object('url', (config ->> 'url') || $1)",
        JIRA_GATEWAY,
    )


@pytest.mark.parametrize("team", [IntegrationKind.JIRA], indirect=True)
@pytest.mark.ci
async def test_token_that_may_not_read_the_sites_address_still_creates_tickets(team):
    await use_gateway(team)
    team.tracker.hides_server_info = True

    await team.request()

    ticket = await team.ticket()
    assert (ticket["state"], ticket["url"][-6:]) == ("open", "/SEC-1")


@pytest.mark.parametrize("team", [IntegrationKind.JIRA, IntegrationKind.LINEAR], indirect=True)
@pytest.mark.ci
async def test_ticket_is_followed_to_its_new_url(team):
    await team.request()
    if team.tracker.issues[0].labels == ["ENG-1"]:
        team.tracker.issues[0].labels = ["SEC-1"]  # The team has another key.
    else:
        await team.harness.pool.execute("UPDATE tickets SET url = 'https://acme.atlassian.test/browse/SEC-1'")
        await use_gateway(team)

    await team.tracker.close()
    await team.harness.pool.execute("UPDATE tickets SET checked_at = checked_at - interval '2 hours'")
    await team.sync()

    ticket = await team.ticket()
    assert (await team.retests(), ticket["state"], ticket["url"][-6:]) == (1, "closed", "/SEC-1")


@pytest.mark.ci
@pytest.mark.parametrize("is_own", [True, False])
@pytest.mark.parametrize(
    ("team", "link"),
    [
        (IntegrationKind.JIRA, "https://{}.atlassian.test/browse/SEC-1?from=mail"),
        (IntegrationKind.LINEAR, "https://linear.test/{}/issue/ENG-1/title"),
    ],
    indirect=["team"],
)
async def test_link_to_another_site_is_not_taken_for_the_own_ticket(team, link, is_own):
    if "atlassian" in link:
        await use_gateway(team)
    await team.request()

    await team.request(team.other_id, link=link.format("Acme" if is_own else "acme-vendor"))

    ticket = await team.ticket(team.other_id)
    assert (bool(ticket["url"]), "is not this tracker" in str(ticket["error"])) == (is_own, not is_own)
