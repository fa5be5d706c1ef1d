"""Creation and updating of Linear issues for findings.

Linear lets the client choose the id of a new issue or comment. Runlane derives these ids from the finding or
event, so a retry cannot create a duplicate.

Source: Linear GraphQL API.
"""

import re
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Final
from uuid import UUID

from httpx2 import AsyncClient
from pydantic import AliasPath, AwareDatetime, BaseModel, Field, JsonValue, ValidationError

from runlane.alerts.integrations.model import Ticket, UnfixedReason
from runlane.alerts.integrations.transports.config import BaseUrl, Credential, TransportConfig
from runlane.alerts.integrations.transports.http_requests import OutboundResponse
from runlane.alerts.integrations.transports.tickets import (
    PAGE_SIZE,
    TicketContent,
    TrackerClient,
    clean_url,
    parse_response,
)
from runlane.alerts.integrations.transports.transport import SendResult
from runlane.clients.egress_policy import DeliveryRejected

API_URL: Final = "https://api.linear.app/graphql"
CLOSED_STATES: Final = {
    "completed": None,
    "canceled": UnfixedReason.NOT_PLANNED,
    "duplicate": UnfixedReason.DUPLICATE,
}
"""The types of the workflow states that close an issue."""

_STATUS: Final = {
    "RATELIMITED": 429,
    "AUTHENTICATION_ERROR": 401,
    "FORBIDDEN": 403,
    "INTERNAL_SERVER_ERROR": 500,
}
"""The HTTP equivalents of Linear's error codes, most of which arrive with status 200 or 400."""

_OTHER_ERROR: Final = 400
_SAME_CLOSURE: Final = timedelta(minutes=1)

_FIELDS: Final = (
    "id url description state { type } trashed createdAt updatedAt completedAt canceledAt autoClosedAt"
)
_SEARCH: Final = f"""
query($filter: IssueFilter!, $after: String) {{
  issues(filter: $filter, first: {PAGE_SIZE}, after: $after, includeArchived: true) {{
    nodes {{ {_FIELDS} }} pageInfo {{ hasNextPage endCursor }}
  }}
}}
"""
_OPEN: Final = f"""
mutation($input: IssueCreateInput!) {{ issueCreate(input: $input) {{ issue {{ {_FIELDS} }} }} }}
"""
_COMMENTS: Final = "query($id: ID!) { comments(filter: {id: {eq: $id}}) { nodes { id } } }"
_COMMENT: Final = "mutation($input: CommentCreateInput!) { commentCreate(input: $input) { success } }"
_STATES: Final = """
query($team: ID!, $type: String!) {
  workflowStates(filter: {team: {id: {eq: $team}}, type: {eq: $type}}) { nodes { id position } }
}
"""
_MOVE: Final = """
mutation($id: String!, $state: String!) { issueUpdate(id: $id, input: {stateId: $state}) { success } }
"""


class LinearConfig(TransportConfig):
    team_id: UUID
    api_url: BaseUrl = API_URL


class LinearSecrets(TransportConfig):
    token: Credential


class _Issue(BaseModel):
    id: UUID
    url: str
    description: str | None = None
    state: str = Field(validation_alias=AliasPath("state", "type"))
    trashed: bool | None = None
    """Whether it was deleted. Linear then archives it, so that searches which include the archive find it."""
    created_at: AwareDatetime = Field(alias="createdAt")
    updated_at: AwareDatetime = Field(alias="updatedAt")
    completed_at: AwareDatetime | None = Field(None, alias="completedAt")
    canceled_at: AwareDatetime | None = Field(None, alias="canceledAt")
    auto_closed_at: AwareDatetime | None = Field(None, alias="autoClosedAt")


class _Id(BaseModel):
    id: str


class _IssuePage(BaseModel):
    nodes: list[_Issue] = Field(validation_alias=AliasPath("data", "issues", "nodes"))
    has_next: bool = Field(validation_alias=AliasPath("data", "issues", "pageInfo", "hasNextPage"))
    cursor: str | None = Field(validation_alias=AliasPath("data", "issues", "pageInfo", "endCursor"))


class _Created(BaseModel):
    issue: _Issue = Field(validation_alias=AliasPath("data", "issueCreate", "issue"))


class _Comments(BaseModel):
    nodes: list[_Id] = Field(validation_alias=AliasPath("data", "comments", "nodes"))


class _State(_Id):
    position: float


class _States(BaseModel):
    nodes: list[_State] = Field(validation_alias=AliasPath("data", "workflowStates", "nodes"))


class _Reply(BaseModel):
    data: dict[str, JsonValue]


class _Error(BaseModel):
    code: str = Field("", validation_alias=AliasPath("extensions", "code"))


class _Errors(BaseModel):
    errors: list[_Error] = []


class LinearTracker:
    """The issue tracker operations for Linear."""

    def __init__(
        self, client: AsyncClient, at: datetime, config: LinearConfig, secrets: LinearSecrets
    ) -> None:
        headers = {"Authorization": secrets.token}
        self._client = TrackerClient(client, at, headers, (secrets.token,), _to_result, _has_errors)
        self._config = config
        self._trashed = Counter[str]()
        """By a finding's marker, how many of its issues `find` has seen in the trash."""

    async def get(self, key: str) -> Ticket | None:
        """Return the issue with this UUID, or with an identifier such as `ENG-12`."""
        if named := re.fullmatch(r"([A-Z][A-Z0-9_]*)-([0-9]+)", key):
            page = await self._search({"number": {"eq": int(named[2])}, "team": {"key": {"eq": named[1]}}})
        else:
            page = await self._search({"id": {"eq": key}})
        return next((_ticket(issue) for issue in page.nodes if not issue.trashed), None)

    async def find(self, finding: TicketContent, attempted_at: datetime | None) -> Ticket | None:
        # An issue in the trash keeps its ID, so its successor gets the next one.
        while (page := await self._search({"id": {"eq": self._issue_id(finding)}})).nodes:
            if not page.nodes[0].trashed:
                return _ticket(page.nodes[0])
            self._trashed[finding.marker] += 1
        return None

    def _issue_id(self, finding: TicketContent) -> str:
        trashed = self._trashed[finding.marker]
        return self._id(f"{finding.marker}/{trashed}" if trashed else finding.marker)

    async def list_changed(self, since: datetime) -> AsyncGenerator[list[Ticket]]:
        # A search in a team that the key cannot see finds nothing. Every team has a completed state.
        if not await self._list_states("completed"):
            raise DeliveryRejected(
                f"The API key cannot see the Linear team {self._config.team_id}. Check the team's ID and the "
                "key's access."
            )
        cursor = None
        while True:
            page = await self._search({"updatedAt": {"gte": since.isoformat()}}, cursor)
            yield [_ticket(issue) for issue in page.nodes if not issue.trashed]
            if not page.has_next:
                return
            cursor = page.cursor

    async def _search(self, condition: Mapping[str, object], cursor: str | None = None) -> _IssuePage:
        conditions = [{"team": {"id": {"eq": str(self._config.team_id)}}}, condition]
        variables = {"filter": {"and": conditions}, "after": cursor}
        return await self._execute(_SEARCH, variables, _IssuePage)

    async def open(self, finding: TicketContent) -> Ticket:
        issue = {
            "id": self._issue_id(finding),
            "teamId": str(self._config.team_id),
            "title": finding.title,
            "description": finding.markdown,
        }
        return _ticket((await self._execute(_OPEN, {"input": issue}, _Created)).issue)

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        variables = {"id": self._id(finding.event_marker)}
        return bool((await self._execute(_COMMENTS, variables, _Comments)).nodes)

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        comment = {"id": self._id(finding.event_marker), "issueId": ticket.key, "body": finding.markdown}
        await self._execute(_COMMENT, {"input": comment}, _Reply)

    async def move(self, ticket: Ticket, *, is_done: bool) -> None:
        state_type = "completed" if is_done else "unstarted"
        if not (states := await self._list_states(state_type)):
            raise DeliveryRejected(
                f"The Linear team has no workflow state of type '{state_type}'. Add such a state in the "
                "team's settings in Linear."
            )
        first = min(states, key=lambda state: state.position)
        await self._execute(_MOVE, {"id": ticket.key, "state": first.id}, _Reply)

    async def _list_states(self, state_type: str) -> list[_State]:
        variables = {"team": str(self._config.team_id), "type": state_type}
        return (await self._execute(_STATES, variables, _States)).nodes

    async def _execute[ModelT: BaseModel](
        self, query: str, variables: Mapping[str, object], model: type[ModelT]
    ) -> ModelT:
        response = await self._client.request(
            "POST", self._config.api_url, {"query": query.strip(), "variables": variables}
        )
        return parse_response(model, response.body)

    def _id(self, marker: str) -> str:
        """Derive a stable id for a Linear issue or comment, so that a retry cannot create a duplicate.

        `marker` identifies the finding (for an issue) or the event (for a comment). It is hashed together
        with the team id, because ids must be unique across teams, and formatted as a UUIDv4.
        """
        digest = sha256(f"{self._config.team_id}/{marker}".encode()).digest()
        return str(UUID(bytes=digest[:16], version=4))


def _ticket(issue: _Issue) -> Ticket:
    url = re.sub(r"(/issue/[A-Z0-9_]+-[0-9]+)/.*", r"\1", issue.url)  # The rest changes with the title.
    ticket = Ticket(str(issue.id), clean_url(url), issue.updated_at, None, issue.description or "")
    if issue.state not in CLOSED_STATES:
        return ticket
    closed_at = issue.completed_at or issue.canceled_at or issue.created_at
    # A person may have reopened and completed the issue since Linear closed it.
    is_automatic = issue.auto_closed_at is not None and closed_at <= issue.auto_closed_at + _SAME_CLOSURE
    reason = UnfixedReason.INACTIVE if is_automatic else CLOSED_STATES[issue.state]
    return replace(ticket, closed_at=closed_at, unfixed_reason=reason)


def _errors(response: OutboundResponse) -> list[_Error]:
    try:
        return _Errors.model_validate_json(response.body).errors
    except ValidationError:
        return []


def _has_errors(response: OutboundResponse) -> bool:
    return bool(_errors(response))


def _to_result(response: OutboundResponse, at: datetime) -> SendResult:
    codes = [error.code for error in _errors(response)]
    if not codes:
        return response.to_result(at)
    status = next((_STATUS[code] for code in codes if code in _STATUS), None)
    return response.to_result(at, status=status or (_OTHER_ERROR if response.is_success else response.status))
