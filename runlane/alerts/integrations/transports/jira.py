"""Creation and updating of Jira issues for findings.

Each issue has a label that identifies its finding. To avoid creating a duplicate, a retry first searches for
that label. Jira needs a few seconds to make a new issue searchable, and a retry waits longer than that.

Source: Jira Cloud platform REST API v3; Atlassian Document Format.
"""

import base64
import re
from collections.abc import AsyncGenerator
from datetime import datetime
from typing import Annotated, Final

from httpx2 import AsyncClient
from pydantic import AliasPath, AwareDatetime, BaseModel, Field, JsonValue, StringConstraints

from runlane.alerts.integrations.model import Ticket, UnfixedReason
from runlane.alerts.integrations.transports.config import BaseUrl, Credential, TransportConfig
from runlane.alerts.integrations.transports.formatting import COMMAND_LABEL, LINK_TEXT
from runlane.alerts.integrations.transports.http_requests import OutboundResponse
from runlane.alerts.integrations.transports.tickets import (
    PAGE_SIZE,
    TicketContent,
    TrackerClient,
    TrackerError,
    clean_url,
)
from runlane.alerts.integrations.transports.transport import EndpointUnreachable, SendResult
from runlane.clients.egress_policy import DeliveryRejected

DONE_CATEGORY: Final = "done"
"""The status category of closed issues. Every Jira status belongs to one category."""

_Label = Annotated[str, StringConstraints(pattern=r"^[!-~]{1,255}$")]
_Key = Annotated[str, StringConstraints(pattern=r"^[A-Z][A-Z0-9_]{1,20}-[0-9]{1,18}$")]
_FIELDS: Final = ("status", "resolution", "description", "updated", "statuscategorychangedate")
_IN_ENGLISH: Final = {"Accept-Language": "en", "X-Force-Accept-Language": "true"}
"""Otherwise Jira translates the names of statuses and resolutions for the token's owner."""
_UNAUTHORIZED: Final = 401
_FORBIDDEN: Final = 403
_REFUSED_LOGINS: Final = ("AUTHENTICATED_FAILED", "AUTHENTICATION_DENIED")
_UNFIXED_NAMES: Final = {
    UnfixedReason.NOT_PLANNED: re.compile(
        r"won.?t (do|fix)|will not (do|fix)|not planned|declined|rejected|cancell?ed|abandoned|incomplete"
        r"|(can.?t|can ?not|could not|unable to) reproduce|(not |un|ir)reproducible"
        r"|not a (bug|problem|vulnerability)|known error|invalid|obsolete|deferred|out of scope"
        r"|not applicable|false positive|risk accepted|accepted risk"
        r"|(works )?as (designed|intended|expected)|by design"
    ),
    UnfixedReason.DUPLICATE: re.compile(r"dupli[ck]at[eo]?d?|duplicado|doublon"),
    UnfixedReason.INACTIVE: re.compile(r"stale|inactive|timed out"),
}
"""Jira has no types of resolutions, so these are the usual names of those that are not a fix."""


class JiraConfig(TransportConfig):
    """The Jira site, the token owner's email address, and the settings for new issues."""

    url: BaseUrl
    email: Annotated[str, StringConstraints(pattern=r"^[!-9;-~]+@[!-9;-~]+$", max_length=254)]
    project: Annotated[str, StringConstraints(pattern=r"^[A-Z][A-Z0-9_]{1,20}$")]
    issue_type: Annotated[str, StringConstraints(min_length=1, max_length=60)] = "Bug"
    labels: Annotated[tuple[_Label, ...], Field(max_length=20)] = ()


class JiraSecrets(TransportConfig):
    token: Credential


class _Fields(BaseModel):
    category: str = Field(validation_alias=AliasPath("status", "statusCategory", "key"))
    status: str = Field("", validation_alias=AliasPath("status", "name"))
    resolution: str = Field("", validation_alias=AliasPath("resolution", "name"))
    updated: AwareDatetime
    statuscategorychangedate: AwareDatetime
    description: JsonValue = None


class _Project(BaseModel):
    key: str


class _Issue(BaseModel):
    key: _Key
    fields: _Fields


class _SearchResult(BaseModel):
    issues: list[_Issue]
    next_page: str | None = Field(None, alias="nextPageToken")


class _CreatedIssue(BaseModel):
    key: _Key


class _ServerInfo(BaseModel):
    base_url: str = Field(alias="baseUrl", pattern="^https?://")


class _Transition(BaseModel):
    id: str
    status: str = Field("", validation_alias=AliasPath("to", "name"))
    category: str = Field(validation_alias=AliasPath("to", "statusCategory", "key"))


class _Transitions(BaseModel):
    transitions: list[_Transition]


class JiraTracker:
    """The issue tracker operations for Jira."""

    def __init__(self, client: AsyncClient, at: datetime, config: JiraConfig, secrets: JiraSecrets) -> None:
        basic = base64.b64encode(f"{config.email}:{secrets.token}".encode()).decode()
        headers = {"Authorization": f"Basic {basic}", "Accept": "application/json", **_IN_ENGLISH}
        self._client = TrackerClient(
            client, at, headers, (secrets.token, basic), _to_result, _is_login_refused
        )
        self._config = config
        self._api = f"{config.url}/rest/api/3"
        self._site_url: str | None = None

    async def get(self, key: str) -> Ticket | None:
        issue = await self._client.fetch_ticket(f"{self._api}/issue/{key}?fields={','.join(_FIELDS)}", _Issue)
        is_own = issue and issue.key.startswith(f"{self._config.project}-")
        return await self._ticket(issue) if issue and is_own else None

    async def find(self, finding: TicketContent, attempted_at: datetime | None) -> Ticket | None:
        found = await self._search(f'labels = "{finding.marker}"')
        return await self._ticket(found.issues[0]) if found.issues else None

    async def list_changed(self, since: datetime) -> AsyncGenerator[list[Ticket]]:
        # A search in a project that the caller cannot see finds nothing, whereas this fails.
        await self._client.fetch("GET", f"{self._api}/project/{self._config.project}", None, _Project)
        # A number is milliseconds since the epoch. A date would be in the user's time zone.
        condition, token = f"updated >= {int(since.timestamp() * 1_000)}", None
        while True:
            found = await self._search(condition, token)
            yield [await self._ticket(issue) for issue in found.issues]
            if not (token := found.next_page):
                return

    async def _search(self, condition: str, token: str | None = None) -> _SearchResult:
        query = f'project = "{self._config.project}" AND {condition} ORDER BY created ASC'
        search = {"jql": query, "maxResults": PAGE_SIZE, "fields": _FIELDS, "nextPageToken": token}
        return await self._client.fetch("POST", f"{self._api}/search/jql", search, _SearchResult)

    async def open(self, finding: TicketContent) -> Ticket:
        fields = {
            "project": {"key": self._config.project},
            "issuetype": {"name": self._config.issue_type},
            "summary": finding.title,
            "description": _build_document(finding),
            "labels": [finding.marker, *self._config.labels],
        }
        issue = await self._client.fetch("POST", f"{self._api}/issue", {"fields": fields}, _CreatedIssue)
        if ticket := await self.get(issue.key):
            return ticket
        raise EndpointUnreachable(
            f"Jira created {issue.key} but does not show it. Check the user's permissions."
        )

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Return whether the issue has a comment for this event, among its latest 100 comments."""
        url = f"{self._api}/issue/{ticket.key}/comment?orderBy=-created&maxResults=100"
        response = await self._client.request("GET", url)
        return finding.event_marker.encode() in response.body

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        body = {"body": _build_document(finding)}
        await self._client.request("POST", f"{self._api}/issue/{ticket.key}/comment", body)

    async def move(self, ticket: Ticket, *, is_done: bool) -> None:
        url = f"{self._api}/issue/{ticket.key}/transitions"
        offered = await self._client.fetch("GET", url, None, _Transitions)
        # A finding that has ended must not get the status "Won't Do" if there is a better one.
        for transition in sorted(offered.transitions, key=lambda each: bool(_read_reason(each.status))):
            if (transition.category == DONE_CATEGORY) == is_done:
                await self._client.request("POST", url, {"transition": {"id": transition.id}})
                return
        state = "closed" if is_done else "open"
        raise DeliveryRejected(
            f"Cannot mark Jira issue {ticket.key} as {state}, because no workflow transition leads from its "
            f"current status to one that counts as {state}. Add such a transition in Jira."
        )

    async def _ticket(self, issue: _Issue) -> Ticket:
        fields, url = issue.fields, clean_url(f"{self._config.url}/browse/{issue.key}")
        closed_at = fields.statuscategorychangedate if fields.category == DONE_CATEGORY else None
        # A team-managed project gives every closed issue the resolution "Done", so the status counts too.
        reason = (_read_reason(fields.resolution) or _read_reason(fields.status)) if closed_at else None
        return Ticket(
            issue.key,
            url,
            fields.updated,
            closed_at,
            str(fields.description),
            reason,
            await self._find_link(issue.key),
        )

    async def _find_link(self, key: str) -> str | None:
        """Return an issue's address on its site, if the integration's URL is not that site."""
        if not is_gateway(self._config.url):
            return None
        if self._site_url is None:
            self._site_url = ""
            try:
                info = await self._client.fetch("GET", f"{self._api}/serverInfo", None, _ServerInfo)
                self._site_url = info.base_url.rstrip("/")
            except TrackerError as error:  # A token's scopes may leave it out. The ticket works without.
                if error.result.status not in (_UNAUTHORIZED, _FORBIDDEN):
                    raise
        return clean_url(f"{self._site_url}/browse/{key}") if self._site_url else None


def is_gateway(url: str) -> bool:
    """Return whether a URL is that of Atlassian's API gateway, which scoped tokens need. It has no pages."""
    return "/ex/jira/" in url


def _is_login_refused(response: OutboundResponse) -> bool:
    """Return whether Jira has served a request anonymously, as it does if the token has expired."""
    return response.headers.get("x-seraph-loginreason", "").upper().startswith(_REFUSED_LOGINS)


def _to_result(response: OutboundResponse, at: datetime) -> SendResult:
    return response.to_result(at, status=_UNAUTHORIZED if _is_login_refused(response) else None)


def _read_reason(name: str) -> UnfixedReason | None:
    """Read a name such as `False-Positive`, or the last part of one such as `Closed - Won't Do`."""
    last = re.split(r" [-–] |[:/(]", name.lower().rstrip(" )"))[-1]
    words = " ".join(re.split(r"[\s_-]+", last.strip()))
    return next((reason for reason, names in _UNFIXED_NAMES.items() if names.fullmatch(words)), None)


def _build_document(finding: TicketContent) -> dict[str, object]:
    """Build Jira rich text (Atlassian Document Format), whose text nodes are never parsed as markup."""
    command = finding.text.command
    paragraphs = [
        [_text(finding.text.title)],
        *([_text(f"{label}: ", type="strong"), _text(value)] for label, value in finding.text.facts),
        *([[_text(f"{COMMAND_LABEL}: ", type="strong"), _text(command, type="code")]] if command else []),
        [_text(LINK_TEXT, type="link", attrs={"href": finding.text.url})],
        [_text(finding.event_marker)],
    ]
    content = [{"type": "paragraph", "content": nodes} for nodes in paragraphs]
    return {"type": "doc", "version": 1, "content": content}


def _text(text: str, **mark: object) -> dict[str, object]:
    return {"type": "text", "text": text, **({"marks": [mark]} if mark else {})}
