"""Creation and updating of Jira issues for findings.

Each issue has a label that identifies its finding. To avoid creating a duplicate, a retry first searches for
that label. Jira needs a few seconds to make a new issue searchable; the first retry waits about five seconds.

Source: Jira Cloud platform REST API v3; Atlassian Document Format.
"""

import base64
from datetime import datetime
from typing import Annotated, Final

from httpx2 import AsyncClient
from pydantic import BaseModel, Field, JsonValue, StringConstraints

from runlane.alerts.integrations.transports.config import BaseUrl, Credential, TransportConfig
from runlane.alerts.integrations.transports.formatting import LINK_TEXT
from runlane.alerts.integrations.transports.tickets import Ticket, TicketContent, TrackerClient
from runlane.clients.egress_policy import DeliveryRejected

DONE_CATEGORY: Final = "done"
"""The status category of closed issues. Every Jira status belongs to one category."""

_Label = Annotated[str, StringConstraints(pattern=r"^[!-~]{1,255}$")]


class JiraConfig(TransportConfig):
    """The Jira site, the token owner's email address, and the settings for new issues."""

    url: BaseUrl
    email: Annotated[str, StringConstraints(pattern=r"^[!-9;-~]+@[!-9;-~]+$", max_length=254)]
    project: Annotated[str, StringConstraints(pattern=r"^[A-Z][A-Z0-9_]{1,20}$")]
    issue_type: Annotated[str, StringConstraints(min_length=1, max_length=60)] = "Bug"
    labels: Annotated[tuple[_Label, ...], Field(max_length=20)] = ()


class JiraSecrets(TransportConfig):
    token: Credential


class _Category(BaseModel):
    key: str


class _Status(BaseModel):
    category: _Category = Field(alias="statusCategory")


class _Fields(BaseModel):
    status: _Status
    description: JsonValue = None


class _Issue(BaseModel):
    key: str
    fields: _Fields


class _SearchResult(BaseModel):
    issues: list[_Issue]


class _CreatedIssue(BaseModel):
    key: str


class _Transition(BaseModel):
    id: str
    to: _Status


class _Transitions(BaseModel):
    transitions: list[_Transition]


class JiraTracker:
    """The issue tracker operations for Jira."""

    def __init__(self, client: AsyncClient, at: datetime, config: JiraConfig, secrets: JiraSecrets) -> None:
        basic = base64.b64encode(f"{config.email}:{secrets.token}".encode()).decode()
        headers = {"Authorization": f"Basic {basic}", "Accept": "application/json"}
        self._client = TrackerClient(client, at, headers, (secrets.token, basic))
        self._config = config
        self._api = f"{config.url}/rest/api/3"

    async def find(self, finding: TicketContent) -> Ticket | None:
        query = f'project = "{self._config.project}" AND labels = "{finding.marker}" ORDER BY created ASC'
        search = {"jql": query, "maxResults": 1, "fields": ["status", "description"]}
        found = await self._client.fetch("POST", f"{self._api}/search/jql", search, _SearchResult)
        if not found.issues:
            return None
        issue = found.issues[0]
        is_new = finding.event_marker in str(issue.fields.description)
        return self._ticket(issue.key, is_open=not _is_done(issue.fields.status), is_new=is_new)

    async def open(self, finding: TicketContent) -> Ticket:
        fields = {
            "project": {"key": self._config.project},
            "issuetype": {"name": self._config.issue_type},
            "summary": finding.title,
            "description": _build_document(finding),
            "labels": [finding.marker, *self._config.labels],
        }
        issue = await self._client.fetch("POST", f"{self._api}/issue", {"fields": fields}, _CreatedIssue)
        return self._ticket(issue.key, is_open=True, is_new=True)

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Return whether the issue has a comment for this event, among its latest 100 comments."""
        url = f"{self._api}/issue/{ticket.key}/comment?orderBy=-created&maxResults=100"
        response = await self._client.request("GET", url)
        return finding.event_marker.encode() in response.body

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        body = {"body": _build_document(finding)}
        await self._client.request("POST", f"{self._api}/issue/{ticket.key}/comment", body)

    async def reopen(self, ticket: Ticket) -> None:
        await self._move(ticket, is_done=False)

    async def close(self, ticket: Ticket) -> None:
        await self._move(ticket, is_done=True)

    async def _move(self, ticket: Ticket, *, is_done: bool) -> None:
        url = f"{self._api}/issue/{ticket.key}/transitions"
        offered = await self._client.fetch("GET", url, None, _Transitions)
        for transition in offered.transitions:
            if _is_done(transition.to) == is_done:
                await self._client.request("POST", url, {"transition": {"id": transition.id}})
                return
        state = "closed" if is_done else "open"
        raise DeliveryRejected(
            f"Cannot mark Jira issue {ticket.key} as {state}, because no workflow transition leads from its "
            f"current status to one that counts as {state}. Add such a transition in Jira."
        )

    def _ticket(self, key: str, *, is_open: bool, is_new: bool) -> Ticket:
        return Ticket(key, f"{self._config.url}/browse/{key}", is_open, is_new)


def _build_document(finding: TicketContent) -> dict[str, object]:
    """Build Jira rich text (Atlassian Document Format), whose text nodes are never parsed as markup."""
    paragraphs = [
        [_text(finding.text.title)],
        *([_text(f"{label}: ", type="strong"), _text(value)] for label, value in finding.text.facts),
        [_text(LINK_TEXT, type="link", attrs={"href": finding.text.url})],
        [_text(finding.event_marker)],
    ]
    content = [{"type": "paragraph", "content": nodes} for nodes in paragraphs]
    return {"type": "doc", "version": 1, "content": content}


def _text(text: str, **mark: object) -> dict[str, object]:
    return {"type": "text", "text": text, **({"marks": [mark]} if mark else {})}


def _is_done(status: _Status) -> bool:
    return status.category.key == DONE_CATEGORY
