"""The ticket transport with GitHub, Jira and Linear, including retries after lost responses."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any
from uuid import NAMESPACE_URL, UUID, uuid5

import orjson
import pytest
from httpx2 import AsyncClient

from runlane.alerts.integrations.model import (
    CLAIMED,
    TEST_EVENT,
    TRIAGED,
    IntegrationKind,
    KnownTicket,
    Ticket,
    UnfixedReason,
)
from runlane.alerts.integrations.transports import jira, linear
from runlane.alerts.integrations.transports.formatting import format_literal
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.alerts.integrations.transports.tickets import DETECTED, REOPENED, RESOLVED
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.messages.model import Message
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy
from runlane.core.errors import Invalid
from tests.support.bus.receivers import LOOPBACK, Received, Reply, receiver, reply, sender
from tests.support.bus.trackers import CONFIGS, JIRA_GATEWAY, KINDS, TRACKERS, FakeTracker

FINDING = UUID("0192d3a0-0000-7000-8000-00000000000f")
AT = datetime(2026, 12, 1, 8, 0, tzinfo=UTC)
HOSTILE = "https://a.test/`````@admin](x) <img src=x> #1 [~admin] h1. {code}"
PAYLOAD = {"vulnerability_id": str(FINDING), "check_id": "tls.expired", "severity": "high", "url": HOSTILE}


def message(event_type: str, number: int = 0, finding: UUID = FINDING, **payload: str) -> OutboundMessage:
    body = {
        "occurredAt": "2026-12-01T08:00:00.000000Z",
        "outcome": "success",
        "resourceType": "vulnerability",
        "resourceId": str(finding),
        "payload": PAYLOAD | payload,
    }
    text = Message("High: Expired by @admin", facts=(("URL", HOSTILE),), url="https://runlane.test/f")
    return OutboundMessage(uuid5(NAMESPACE_URL, f"{event_type}/{number}"), event_type, body, text=text)


@dataclass
class TrackerHarness:
    kind: IntegrationKind
    tracker: FakeTracker
    url: str
    client: AsyncClient
    known: KnownTicket = field(default_factory=KnownTicket)

    def endpoint(self) -> Endpoint:
        config = dict(CONFIGS[self.kind])
        config["url" if self.kind is IntegrationKind.JIRA else "api_url"] = self.url
        return Endpoint(self.kind, config, {"token": f"token-of-{self.kind}"})

    async def send(self, event_type: str, number: int = 0, **payload: str) -> SendResult:
        transport = build_transports(LOOPBACK)[self.kind]
        outbound = replace(message(event_type, number, FINDING, **payload), known=self.known)
        result = await transport.send(self.client, self.endpoint(), outbound, AT)
        if ticket := result.ticket:
            self.known = replace(self.known, key=ticket.key, url=ticket.url, link=ticket.link)
            self.known = replace(self.known, updated_at=ticket.updated_at)
        elif result.status != 200:
            self.known = replace(self.known, attempted_at=datetime.now(UTC))
        return result


@asynccontextmanager
async def open_tracker(kind: IntegrationKind) -> AsyncIterator[TrackerHarness]:
    tracker = TRACKERS[kind]()
    async with receiver(tracker.respond) as server, sender() as (client, _):
        yield TrackerHarness(
            kind, tracker, server.url + ("/graphql" if kind is IntegrationKind.LINEAR else ""), client
        )


async def send_with_reply(kind: IntegrationKind, response: Reply) -> SendResult:
    """Send an event to a tracker that gives the same response to every request."""
    async with receiver(lambda _: response) as server, sender() as (client, _):
        return await TrackerHarness(kind, FakeTracker(), server.url, client).send(DETECTED)


@pytest.mark.parametrize("kind", KINDS)
async def test_one_ticket_follows_the_lifecycle_of_a_finding(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        created = await harness.send(DETECTED)
        for event_type in (DETECTED, RESOLVED, RESOLVED, REOPENED, REOPENED):
            await harness.send(event_type)
        [ticket] = harness.tracker.issues

        assert harness.tracker.changes == ["create", "closed", "comment", "open"]
        assert ticket.is_open
        assert created.status == 200
        assert created.ticket
        again = await harness.send(REOPENED, 2)
        assert again.ticket
        assert again.ticket.url == created.ticket.url
        assert len(ticket.comments) == 2


@pytest.mark.parametrize("kind", KINDS)
async def test_raised_severity_creates_the_ticket_or_comments_once(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        for number, previous in [(1, "low"), (1, "low"), (2, "high"), (2, "high")]:
            await harness.send(DETECTED, number, previous_severity=previous)

        assert harness.tracker.changes == ["create", "comment"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("lost", ["create", "comment", "open", "closed"])
async def test_retry_after_a_lost_response_repeats_no_change(kind: IntegrationKind, lost: str) -> None:
    async with open_tracker(kind) as harness:
        harness.tracker.lost_after = lost
        statuses = [
            (await harness.send(event_type)).status
            for event_type in (DETECTED, DETECTED, RESOLVED, RESOLVED, REOPENED, REOPENED, REOPENED)
        ]

        assert sorted(statuses) == [200] * 6 + [502]
        assert harness.tracker.changes == ["create", "closed", "comment", "open"]


@pytest.mark.parametrize("kind", KINDS)
async def test_ticket_is_new_only_for_the_event_that_created_it(
    kind: IntegrationKind,
) -> None:
    async with open_tracker(kind) as harness:
        harness.tracker.lost_after = "create"
        results = [await harness.send(event) for event in (DETECTED, DETECTED, RESOLVED, REOPENED)]
        results.append(await harness.send(DETECTED, 2))

        assert [item.status for item in results] == [502, 200, 200, 200, 200]
        assert [item.is_new_ticket for item in results] == [False, True, False, False, False]
        assert harness.tracker.changes.count("create") == 1


@pytest.mark.parametrize("kind", KINDS)
async def test_missing_ticket_is_created_on_reopen_but_not_on_resolve(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        nothing = await harness.send(RESOLVED)
        await harness.send(REOPENED)

        assert nothing.ticket is None
        assert harness.tracker.changes == ["create"]


@pytest.mark.parametrize("kind", KINDS)
async def test_test_delivery_and_unrelated_events_change_nothing(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        assert (await harness.send(TEST_EVENT)).status == 200
        assert (await harness.send("vulnerability.bulk_updated")).status == 200
        assert not harness.tracker.changes


@pytest.mark.parametrize("kind", KINDS)
async def test_triage_updates_a_ticket_once_but_creates_none(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        await harness.send(TRIAGED, before="accepted", after="open")
        assert not harness.tracker.changes
        await harness.send(DETECTED)
        for number, (before, after) in enumerate(pairwise(["open", "confirmed", "accepted", "open"])):
            for _ in range(2):
                await harness.send(TRIAGED, number, before=before, after=after)

        assert harness.tracker.changes == ["create", "comment", "comment", "closed", "comment", "open"]


@pytest.mark.parametrize("kind", KINDS)
async def test_digest_is_rejected(kind: IntegrationKind) -> None:
    digest = OutboundMessage(FINDING, DETECTED, message(DETECTED).body, digest_count=21)

    async with open_tracker(kind) as harness:
        with pytest.raises(DeliveryRejected):
            await build_transports(LOOPBACK)[kind].send(harness.client, harness.endpoint(), digest, AT)


async def test_github_issue_has_only_the_configured_labels_and_shows_markup_as_code() -> None:
    async with open_tracker(IntegrationKind.GITHUB) as harness:
        result = await harness.send(DETECTED)

    fields = harness.tracker.issues[0].fields
    assert result.ticket
    assert result.ticket.url == "https://github.test/acme/app/issues/1"
    assert fields["labels"] == ["security"]
    assert fields["title"] == "High: Expired by @\u200badmin"
    assert f"**URL:** `````` {HOSTILE} ``````\n\n[Open in Runlane](https://runlane.test/f)" in fields["body"]


async def test_jira_description_consists_of_text_nodes() -> None:
    async with open_tracker(IntegrationKind.JIRA) as harness:
        result = await harness.send(DETECTED)
        url = harness.url

    fields = harness.tracker.issues[0].fields
    assert result.ticket
    assert result.ticket.url == f"{url}/browse/SEC-1"
    assert fields["issuetype"] == {"name": "Bug"}
    assert fields["project"] == {"key": "SEC"}
    assert (fields["description"]["type"], fields["description"]["version"]) == ("doc", 1)
    assert fields["description"]["content"][1]["content"][1] == {"type": "text", "text": HOSTILE}


async def test_linear_issue_id_is_derived_from_the_finding() -> None:
    async with open_tracker(IntegrationKind.LINEAR) as one, open_tracker(IntegrationKind.LINEAR) as other:
        await one.send(DETECTED)
        await other.send(DETECTED)

    keys = {item.tracker.issues[0].key for item in (one, other)}
    assert len(keys) == 1
    assert UUID(keys.pop()).version == 4


@pytest.mark.parametrize(
    "line", ["@bo", "see #1", "a *b*", "www.a.test", "see GH-1", "1. a", "a :x:", "a <b>"]
)
def test_only_plain_words_stay_outside_a_code_span(line: str) -> None:
    assert format_literal(line) == f"` {line} `"
    assert format_literal("High: Redis on db.test:6379 (open).") == "High: Redis on db.test:6379 (open)."


@pytest.mark.parametrize("kind", KINDS)
async def test_late_event_does_not_overrule_the_findings_status(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        harness.known = KnownTicket(is_needed=False)
        await harness.send(DETECTED)
        await harness.send(REOPENED)
        assert harness.tracker.changes == ["create", "closed", "comment"]

        harness.known = replace(harness.known, is_needed=True)
        await harness.send(REOPENED)
        await harness.send(RESOLVED)
        assert harness.tracker.changes[3:] == ["open"]


@pytest.mark.parametrize(
    ("kind", "response", "status", "wait_s"),
    [
        (
            IntegrationKind.GITHUB,
            reply({}, 403, X_RateLimit_Remaining="0", X_RateLimit_Reset=str(int(AT.timestamp()) + 60)),
            429,
            60.0,
        ),
        (IntegrationKind.GITHUB, reply({}, 403, Retry_After="5"), 429, 5.0),
        (
            IntegrationKind.GITHUB,
            reply({}, 403, X_RateLimit_Remaining="0", X_RateLimit_Reset="9" * 13),
            429,
            86_400.0,
        ),
        (IntegrationKind.GITHUB, reply({}, 403), 403, None),
        (IntegrationKind.GITHUB, reply({}, 403, X_RateLimit_Remaining="0"), 429, None),
        (IntegrationKind.GITHUB, reply({"message": "A secondary rate limit."}, 429), 429, 60.0),
        (IntegrationKind.JIRA, reply({}, 403, X_Seraph_LoginReason="AUTHENTICATION_DENIED"), 401, None),
        (
            IntegrationKind.GITHUB,
            reply({"message": "You have exceeded a secondary rate limit."}, 403),
            429,
            60.0,
        ),
        (IntegrationKind.GITHUB, reply({}, 301, Location="https://elsewhere.test/"), 301, None),
        (IntegrationKind.JIRA, reply({}, 429, Retry_After="3"), 429, 3.0),
        (IntegrationKind.JIRA, reply({"errorMessages": ["token-of-jira"]}, 401), 401, None),
        (
            IntegrationKind.LINEAR,
            reply({"errors": [{"extensions": {"code": "RATELIMITED"}}]}, 400),
            429,
            None,
        ),
        (
            IntegrationKind.LINEAR,
            reply({"errors": [{"extensions": {"code": "AUTHENTICATION_ERROR"}}]}),
            401,
            None,
        ),
        (IntegrationKind.LINEAR, reply({"errors": [{"message": "no such field"}], "data": None}), 400, None),
    ],
)
async def test_error_response_maps_to_status_and_retry_after(
    kind: IntegrationKind, response: Reply, status: int, wait_s: float | None
) -> None:
    result = await send_with_reply(kind, response)

    assert (result.status, result.retry_after_s) == (status, wait_s)
    assert "token-of" not in f"{result}"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("body", [b"", b"<html>", b"[1]", b'{"data": 1}', b"{" * 10_000])
async def test_malformed_response_counts_as_unreachable(kind: IntegrationKind, body: bytes) -> None:
    with pytest.raises(EndpointUnreachable, match="response in an unexpected format"):
        await send_with_reply(kind, Reply(200, body))


@pytest.mark.parametrize(
    ("kind", "config", "fields"),
    [
        (
            IntegrationKind.GITHUB,
            {"repository": "acme/../app", "labels": [""], "api_url": "https://[::1]"},
            {"config.repository", "config.labels.0", "config.api_url", "secrets.token"},
        ),
        (
            IntegrationKind.JIRA,
            {"url": "https://10.0.0.1", "email": "a", "project": 'A" OR 1=1', "issue_type": ""},
            {"config.url", "config.email", "config.project", "config.issue_type", "secrets.token"},
        ),
        (
            IntegrationKind.LINEAR,
            {"team_id": "x", "more": 1},
            {"config.team_id", "config.more", "secrets.token"},
        ),
    ],
)
def test_validation_reports_all_errors(
    kind: IntegrationKind, config: Mapping[str, object], fields: set[str]
) -> None:
    with pytest.raises(Invalid) as refused:
        build_transports(EgressPolicy())[kind].validate(config, {"token": "hunter2\r\nX-Planted: 1"})

    assert refused.value.fields.keys() == fields
    assert "hunter2" not in f"{refused.value!r} {refused.value.fields}"


@pytest.mark.parametrize("kind", sorted(IntegrationKind))
def test_every_kind_has_a_transport(kind: IntegrationKind) -> None:
    with pytest.raises(Invalid):
        build_transports(EgressPolicy())[kind].validate({"none": "of these"}, None)


async def test_untrusted_resource_id_cannot_inject_into_the_search_query() -> None:
    body: dict[str, Any] = {**message(DETECTED).body, "resourceId": 'x" OR project = "HR'}
    seen: list[Received] = []

    def respond(request: Received) -> Reply:
        seen.append(request)
        return Reply(500)

    async with receiver(respond) as server, sender() as (client, _):
        endpoint = TrackerHarness(IntegrationKind.JIRA, FakeTracker(), server.url, client).endpoint()
        await build_transports(LOOPBACK)[endpoint.kind].send(
            client, endpoint, OutboundMessage(FINDING, DETECTED, body), AT
        )

    [search] = seen
    assert orjson.loads(search.body)["jql"].count('"') == 4


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("event_type", [TEST_EVENT, RESOLVED])
async def test_expired_token_is_refused_whatever_the_status(kind: IntegrationKind, event_type: str) -> None:
    async with open_tracker(kind) as harness:
        await harness.send(DETECTED)
        harness.tracker.is_token_expired = True

        assert (await harness.send(event_type)).status == 401


@pytest.mark.parametrize("kind", KINDS)
async def test_empty_project_passes_the_test_and_a_hidden_one_does_not(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        assert (await harness.send(TEST_EVENT)).status == 200

        harness.tracker.is_hidden = True
        if kind is IntegrationKind.LINEAR:
            with pytest.raises(DeliveryRejected, match="cannot see the Linear team"):
                await harness.send(TEST_EVENT)
        else:
            assert (await harness.send(TEST_EVENT)).status == 404


@pytest.mark.parametrize("kind", KINDS)
async def test_claimed_name_is_one_comment_on_an_existing_ticket(kind: IntegrationKind) -> None:
    async with open_tracker(kind) as harness:
        for event_type in (DETECTED, CLAIMED, CLAIMED):
            await harness.send(event_type)

    assert harness.tracker.changes == ["create", "comment"]


@pytest.mark.parametrize(
    ("key", "url", "link", "is_same"),
    [
        ("SEC-1", "gateway", None, True),
        ("SEC-1", "site", None, True),
        ("SEC-1", "new gateway", "site", True),
        ("SEC-1", "new gateway", "other site", False),
        (str(FINDING), "renamed", None, True),
    ],
)
def test_ticket_is_recognized_by_its_url_its_link_or_a_unique_key(key, url, link, is_same):
    assert KnownTicket(key, "gateway", "site").is_same(Ticket(key, url, AT, None, link=link)) is is_same


async def test_jira_behind_the_gateway_links_to_its_site_and_keeps_the_stored_url() -> None:
    async with open_tracker(IntegrationKind.JIRA) as harness:
        harness.url += JIRA_GATEWAY
        await harness.send(DETECTED)
        ticket = (await harness.send(RESOLVED)).ticket

    assert ticket is not None
    assert (ticket.url, ticket.link) == (
        f"{harness.url}/browse/SEC-1",
        "https://acme.atlassian.test/browse/SEC-1",
    )
    assert (ticket.closed_at is not None, ticket.unfixed_reason) == (True, None)


async def test_missing_ticket_behind_the_gateway_is_named_by_its_link():
    async with open_tracker(IntegrationKind.JIRA) as harness:
        harness.url += JIRA_GATEWAY
        await harness.send(DETECTED)
        harness.tracker.delete()

        with pytest.raises(DeliveryRejected, match=r"shows https://acme\.atlassian\.test/browse/SEC-1"):
            await harness.send(RESOLVED)


async def test_linear_issue_in_the_trash_gets_one_successor():
    async with open_tracker(IntegrationKind.LINEAR) as harness:
        await harness.send(DETECTED)
        harness.tracker.delete()
        for _ in range(2):  # The second attempt has not heard of the first one's result.
            harness.known = KnownTicket()
            assert (await harness.send(DETECTED, 1)).status == 200

    assert [each.is_trashed for each in harness.tracker.issues] == [True, False]


@pytest.mark.parametrize(("completed_on", "reason"), [(1, UnfixedReason.INACTIVE), (2, None)])
def test_linear_issue_is_inactive_only_until_a_person_completes_it(completed_on, reason):
    times = dict.fromkeys(("createdAt", "updatedAt", "autoClosedAt"), "2030-01-01T00:00:00Z")
    fields = {"id": FINDING, "url": "https://linear.test/", "state": {"type": "completed"}}
    issue = linear._Issue.model_validate(
        times | fields | {"completedAt": f"2030-01-0{completed_on}T00:00:00Z"}
    )

    assert linear._ticket(issue).unfixed_reason is reason


@pytest.mark.parametrize(
    ("name", "is_fix"),
    [
        ("Risk Accepted", False),
        ("Works as Designed", False),
        ("Duplikat", False),
        ("Patched", True),
        ("Stale", False),
        ("timed_out", False),
        ("Done: Declined", False),
        ("Done/Invalid", False),
        ("Not Reproducible", False),
        ("Can’t Reproduce", False),
        ("False-Positive", False),
        ("Closed - Won't Do", False),
        ("Closed (Duplicate)", False),
        ("Stale session - Fixed", True),
        ("Fixed (not a duplicate)", True),
    ],
)
def test_jira_resolution_is_a_fix_unless_it_is_known_not_to_be(name, is_fix):
    assert (jira._read_reason(name) is None) is is_fix
