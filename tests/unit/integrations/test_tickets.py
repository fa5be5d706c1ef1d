"""Tickets: one flow for three trackers, right after any lost answer."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import NAMESPACE_URL, UUID, uuid5

import orjson
import pytest
from httpx2 import AsyncClient

from runlane.core.errors import Invalid
from runlane.integrations.model import TEST_EVENT, IntegrationKind
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.registry import build_transports
from runlane.integrations.transports.tickets import DETECTED, REOPENED, RESOLVED, format_code_block
from runlane.integrations.transports.transport import (
    DeliveryRejected,
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from tests.support.bus.receivers import LOOPBACK, Received, Reply, receiver, reply, sender
from tests.support.bus.trackers import TEAM, Github, Jira, Linear, Tracker

FINDING = UUID("0192d3a0-0000-7000-8000-00000000000f")
AT = datetime(2026, 12, 1, 8, 0, tzinfo=UTC)
HOSTILE = "https://a.test/`````@admin](x) <img src=x> #1 [~admin] h1. {code}"
PAYLOAD = {"vulnerability_id": str(FINDING), "check_id": "tls.expired", "severity": "high", "url": HOSTILE}

CONFIGS: Mapping[IntegrationKind, Mapping[str, object]] = {
    IntegrationKind.GITHUB: {"repository": "acme/app", "labels": ["security"]},
    IntegrationKind.JIRA: {"email": "me@acme.test", "project": "SEC"},
    IntegrationKind.LINEAR: {"team_id": TEAM},
}
TRACKERS: Mapping[IntegrationKind, type[Tracker]] = {
    IntegrationKind.GITHUB: Github,
    IntegrationKind.JIRA: Jira,
    IntegrationKind.LINEAR: Linear,
}
KINDS = sorted(CONFIGS)


def message(event_type: str, number: int = 0, finding: UUID = FINDING) -> OutboundMessage:
    body = {
        "occurredAt": "2026-12-01T08:00:00.000000Z",
        "outcome": "success",
        "resourceType": "vulnerability",
        "resourceId": str(finding),
        "payload": PAYLOAD,
    }
    return OutboundMessage(uuid5(NAMESPACE_URL, f"{event_type}/{number}"), event_type, body)


@dataclass
class Desk:
    kind: IntegrationKind
    tracker: Tracker
    url: str
    client: AsyncClient

    def endpoint(self) -> Endpoint:
        config = dict(CONFIGS[self.kind])
        config["url" if self.kind is IntegrationKind.JIRA else "api_url"] = self.url
        return Endpoint(self.kind, config, {"token": f"token-of-{self.kind}"})

    async def tell(self, event_type: str, number: int = 0) -> SendResult:
        transport = build_transports(LOOPBACK)[self.kind]
        return await transport.send(self.client, self.endpoint(), message(event_type, number), AT)


@asynccontextmanager
async def desk(kind: IntegrationKind) -> AsyncIterator[Desk]:
    tracker = TRACKERS[kind]()
    async with receiver(tracker.answer) as served, sender() as (client, _):
        yield Desk(kind, tracker, served.url + ("/graphql" if kind is IntegrationKind.LINEAR else ""), client)


async def told(kind: IntegrationKind, answer: Reply) -> SendResult:
    """What comes of an event when each call is answered so."""
    async with receiver(lambda _: answer) as served, sender() as (client, _):
        return await Desk(kind, Tracker(), served.url, client).tell(DETECTED)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_finding_has_one_ticket_that_follows_it(kind: IntegrationKind) -> None:
    async with desk(kind) as there:
        made = await there.tell(DETECTED)
        for event_type in (DETECTED, RESOLVED, RESOLVED, REOPENED, REOPENED):
            await there.tell(event_type)
        [ticket] = there.tracker.issues

        assert there.tracker.changes == ["create", "closed", "comment", "open"]
        assert ticket.is_open
        assert made.status == 200
        assert made.ticket_ref
        assert (await there.tell(REOPENED, 2)).ticket_ref == made.ticket_ref
        assert len(ticket.comments) == 2


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("lost", ["create", "comment", "open", "closed"])
async def test_a_lost_answer_makes_nothing_twice(kind: IntegrationKind, lost: str) -> None:
    async with desk(kind) as there:
        there.tracker.lost_after = lost
        statuses = [
            (await there.tell(event_type)).status
            for event_type in (DETECTED, DETECTED, RESOLVED, RESOLVED, REOPENED, REOPENED, REOPENED)
        ]

        assert sorted(statuses) == [200] * 6 + [502]
        assert there.tracker.changes == ["create", "closed", "comment", "open"]


@pytest.mark.parametrize("kind", KINDS)
async def test_a_ticket_is_new_to_the_event_that_it_was_made_for_and_to_no_other(
    kind: IntegrationKind,
) -> None:
    async with desk(kind) as there:
        there.tracker.lost_after = "create"
        told = [await there.tell(event) for event in (DETECTED, DETECTED, RESOLVED, REOPENED)]
        told.append(await there.tell(DETECTED, 2))

        assert [each.status for each in told] == [502, 200, 200, 200, 200]
        assert [each.is_new_ticket for each in told] == [False, True, False, False, False]
        assert there.tracker.changes.count("create") == 1


@pytest.mark.parametrize("kind", KINDS)
async def test_what_was_never_told_is_made_up_for(kind: IntegrationKind) -> None:
    async with desk(kind) as there:
        nothing = await there.tell(RESOLVED)
        await there.tell(REOPENED)

        assert nothing.ticket_ref is None
        assert there.tracker.changes == ["create"]


@pytest.mark.parametrize("kind", KINDS)
async def test_a_test_proves_the_credential_and_makes_nothing(kind: IntegrationKind) -> None:
    async with desk(kind) as there:
        assert (await there.tell(TEST_EVENT)).status == 200
        assert (await there.tell("vulnerability.analysis.completed")).status == 200
        assert not there.tracker.changes


@pytest.mark.parametrize("kind", KINDS)
async def test_a_digest_is_no_ticket(kind: IntegrationKind) -> None:
    digest = OutboundMessage(FINDING, DETECTED, message(DETECTED).body, digest_count=21)

    async with desk(kind) as there:
        with pytest.raises(DeliveryRejected):
            await build_transports(LOOPBACK)[kind].send(there.client, there.endpoint(), digest, AT)


async def test_an_issue_of_github_is_found_by_its_label_and_says_what_is_in_it_as_code() -> None:
    async with desk(IntegrationKind.GITHUB) as there:
        sent = await there.tell(DETECTED)

    asked = there.tracker.issues[0].fields
    assert sent.ticket_ref == "https://github.test/acme/app/issues/1"
    assert asked["labels"] == [f"runlane-{FINDING}", "security"]
    assert asked["title"].startswith("[high] tls.expired https://a.test/")
    first, *_, last = asked["body"].splitlines()
    assert (first, last) == ("``````text", "``````")


async def test_an_issue_of_jira_is_a_document_of_text_nodes() -> None:
    async with desk(IntegrationKind.JIRA) as there:
        sent = await there.tell(DETECTED)
        url = there.url

    asked = there.tracker.issues[0].fields
    assert sent.ticket_ref == f"{url}/browse/SEC-1"
    assert asked["issuetype"] == {"name": "Bug"}
    assert asked["project"] == {"key": "SEC"}
    assert (asked["description"]["type"], asked["description"]["version"]) == ("doc", 1)
    [block] = asked["description"]["content"]
    assert block["type"] == "codeBlock"
    assert HOSTILE in block["content"][0]["text"]


async def test_ids_in_linear_are_made_of_the_finding() -> None:
    async with desk(IntegrationKind.LINEAR) as one, desk(IntegrationKind.LINEAR) as other:
        await one.tell(DETECTED)
        await other.tell(DETECTED)

    keys = {each.tracker.issues[0].key for each in (one, other)}
    assert len(keys) == 1
    assert UUID(keys.pop()).version == 4


async def test_an_issue_without_its_label_is_a_fault_that_is_told() -> None:
    async with desk(IntegrationKind.GITHUB) as there:
        assert isinstance(there.tracker, Github)
        there.tracker.may_label = False
        with pytest.raises(DeliveryRejected, match="labels"):
            await there.tell(DETECTED)


@pytest.mark.parametrize(
    ("kind", "answer", "status", "wait_s"),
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
async def test_an_answer_that_ends_the_attempt_is_told(
    kind: IntegrationKind, answer: Reply, status: int, wait_s: float | None
) -> None:
    sent = await told(kind, answer)

    assert (sent.status, sent.retry_after_s) == (status, wait_s)
    assert "token-of" not in f"{sent}"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("body", [b"", b"<html>", b"[1]", b'{"data": 1}', b"{" * 10_000])
async def test_an_answer_of_something_else_is_no_answer(kind: IntegrationKind, body: bytes) -> None:
    with pytest.raises(EndpointUnreachable, match="does not match the tracker's API"):
        await told(kind, Reply(200, body))


@pytest.mark.parametrize(
    ("kind", "config", "places"),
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
def test_all_faults_of_a_configuration_are_told_at_once(
    kind: IntegrationKind, config: Mapping[str, object], places: set[str]
) -> None:
    with pytest.raises(Invalid) as refused:
        build_transports(EgressPolicy())[kind].validate(config, {"token": "hunter2\r\nX-Planted: 1"})

    assert refused.value.fields.keys() == places
    assert "hunter2" not in f"{refused.value!r} {refused.value.fields}"


@pytest.mark.parametrize("kind", sorted(IntegrationKind))
def test_every_kind_has_a_transport(kind: IntegrationKind) -> None:
    with pytest.raises(Invalid):
        build_transports(EgressPolicy())[kind].validate({"none": "of these"}, None)


def test_code_ends_where_we_end_it() -> None:
    block = format_code_block(["```", "a ````` b"]).splitlines()

    assert block[0] == "``````text"
    assert block[-1] == "``````"


async def test_the_mark_of_a_foreign_event_cannot_leave_its_place_in_a_query() -> None:
    body: dict[str, Any] = {**message(DETECTED).body, "resourceId": 'x" OR project = "HR'}
    seen: list[Received] = []

    def answer(request: Received) -> Reply:
        seen.append(request)
        return Reply(500)

    async with receiver(answer) as served, sender() as (client, _):
        for kind in (IntegrationKind.JIRA, IntegrationKind.GITHUB):
            endpoint = Desk(kind, Tracker(), served.url, client).endpoint()
            await build_transports(LOOPBACK)[kind].send(
                client, endpoint, OutboundMessage(FINDING, DETECTED, body), AT
            )

    jira, github = seen
    assert orjson.loads(jira.body)["jql"].count('"') == 4
    assert github.target.count("&") == 4
