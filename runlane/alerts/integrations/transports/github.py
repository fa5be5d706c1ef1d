"""GitHub issues, and those of Gitea, whose API has the same shape.

An issue whose creation went unconfirmed is looked up in the list of recent issues, because the search of
either product can lag behind and miss it.

Source: GitHub REST API, "Issues", version 2022-11-28; Gitea API 1.25.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from datetime import UTC, datetime
from itertools import count
from typing import Annotated, Final, Literal

from httpx2 import AsyncClient
from pydantic import AwareDatetime, BaseModel, Field, JsonValue, RootModel, StringConstraints

from runlane.alerts.integrations.model import Ticket, UnfixedReason
from runlane.alerts.integrations.transports.config import BaseUrl, Credential, TransportConfig
from runlane.alerts.integrations.transports.http_requests import MAX_RETRY_AFTER_S, OutboundResponse
from runlane.alerts.integrations.transports.tickets import (
    CLOCK_MARGIN,
    PAGE_SIZE,
    TicketContent,
    TrackerClient,
    clean_url,
    parse_response,
)
from runlane.alerts.integrations.transports.transport import SendResult

API_URL: Final = "https://api.github.com"

_Label = Annotated[str, StringConstraints(min_length=1, max_length=50)]
_Repository = Annotated[
    str,
    StringConstraints(
        pattern=r"^[A-Za-z0-9-][A-Za-z0-9._-]{0,39}/[A-Za-z0-9._-]*[A-Za-z0-9_-][A-Za-z0-9._-]*$"
    ),
]
_FORBIDDEN: Final = 403
_TOO_MANY_REQUESTS: Final = 429
_SECONDARY_LIMIT_WAIT_S: Final = 60.0
_UNFIXED_REASONS: Final = {"not_planned": UnfixedReason.NOT_PLANNED, "duplicate": UnfixedReason.DUPLICATE}


class GithubConfig(TransportConfig):
    """The settings of a GitHub integration: the repository (`owner/name`) and labels for every issue."""

    repository: _Repository
    labels: Annotated[tuple[_Label, ...], Field(max_length=20)] = ()
    api_url: BaseUrl = API_URL


class GiteaConfig(TransportConfig):
    """The settings of a Gitea integration: the server's URL and the repository (`owner/name`)."""

    url: BaseUrl
    repository: _Repository


class GithubSecrets(TransportConfig):
    """A token with write access to the repository's issues."""

    token: Credential


class _Issue(BaseModel):
    number: int
    html_url: str
    state: Literal["open", "closed"]
    created_at: AwareDatetime
    updated_at: AwareDatetime
    closed_at: AwareDatetime | None = None
    state_reason: str | None = None
    """Gitea has none."""
    body: str | None = None
    pull_request: JsonValue = None
    """Pull requests share the numbers and the list of issues."""

    def to_ticket(self) -> Ticket:
        closed_at = (self.closed_at or self.created_at) if self.state == "closed" else None
        reason = _UNFIXED_REASONS.get(self.state_reason or "") if closed_at else None
        url = clean_url(self.html_url)
        return Ticket(str(self.number), url, self.updated_at, closed_at, self.body or "", reason)


class _Comment(BaseModel):
    body: str | None = None


class GithubTracker:
    """The issue tracker operations for GitHub and Gitea."""

    def __init__(
        self, client: AsyncClient, at: datetime, config: GithubConfig | GiteaConfig, secrets: GithubSecrets
    ) -> None:
        headers = {
            "Accept": "application/vnd.github+json",
            "Authorization": f"Bearer {secrets.token}",
            "X-GitHub-Api-Version": "2022-11-28",
        }
        self._client = TrackerClient(client, at, headers, (secrets.token,), _to_result)
        if isinstance(config, GiteaConfig):
            api_url, self._labels = f"{config.url}/api/v1", []
            self._list_options = f"type=issues&limit={PAGE_SIZE}"
        else:
            api_url, self._labels = config.api_url, list(config.labels)
            self._list_options = f"per_page={PAGE_SIZE}"
        self._issues = f"{api_url}/repos/{config.repository}/issues"

    async def get(self, key: str) -> Ticket | None:
        issue = await self._client.fetch_ticket(f"{self._issues}/{key}", _Issue)
        return issue.to_ticket() if issue and not issue.pull_request else None

    async def find(self, finding: TicketContent, attempted_at: datetime | None) -> Ticket | None:
        if attempted_at is None:
            return None
        since = attempted_at - CLOCK_MARGIN
        async with aclosing(self._list(since)) as pages:
            async for page in pages:
                for issue in page:
                    if issue.created_at < since:
                        return None
                    if finding.marker in (issue.body or ""):
                        return issue.to_ticket()
        return None

    async def list_changed(self, since: datetime) -> AsyncGenerator[list[Ticket]]:
        async for page in self._list(since):
            yield [issue.to_ticket() for issue in page]

    async def _list(self, since: datetime) -> AsyncGenerator[list[_Issue]]:
        """Yield pages of changed issues, newest first. In this order, a change can shift none out of view."""
        for page in count(1):
            query = f"state=all&since={_format_time(since)}&{self._list_options}&page={page}"
            response = await self._client.request("GET", f"{self._issues}?{query}")
            issues = parse_response(RootModel[list[_Issue]], response.body).root
            yield [issue for issue in issues if not issue.pull_request]
            if 'rel="next"' not in response.headers.get("link", ""):
                return

    async def open(self, finding: TicketContent) -> Ticket:
        body = {"title": finding.title, "body": finding.markdown, "labels": self._labels}
        return (await self._client.fetch("POST", self._issues, body, _Issue)).to_ticket()

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Return whether the issue already has a comment about this event.

        GitHub lists only the first 100 comments since the event.
        """
        url = f"{self._issues}/{ticket.key}/comments?since={_format_time(finding.since)}&per_page=100"
        comments = await self._client.fetch("GET", url, None, RootModel[list[_Comment]])
        return any(finding.event_marker in (comment.body or "") for comment in comments.root)

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        await self._client.request(
            "POST", f"{self._issues}/{ticket.key}/comments", {"body": finding.markdown}
        )

    async def move(self, ticket: Ticket, *, is_done: bool) -> None:
        state = {"state": "closed", "state_reason": "completed"} if is_done else {"state": "open"}
        await self._client.request("PATCH", f"{self._issues}/{ticket.key}", state)


def _format_time(moment: datetime) -> str:
    return moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _to_result(response: OutboundResponse, at: datetime) -> SendResult:
    """Convert a GitHub response to a delivery result.

    GitHub can report a rate limit with status 403. Such a response is treated as a 429, so that the delivery
    is retried after the limit resets. A secondary limit may show only in the message, and lasts a minute.
    """
    is_exhausted = response.headers.get("x-ratelimit-remaining") == "0"
    is_limited = is_exhausted or "retry-after" in response.headers or b"secondary rate limit" in response.body
    if response.status not in (_FORBIDDEN, _TOO_MANY_REQUESTS) or not is_limited:
        return response.to_result(at)
    result = response.to_result(at, status=_TOO_MANY_REQUESTS)
    if result.retry_after_s is not None:
        return result
    if not is_exhausted:
        return SendResult(result.status, _SECONDARY_LIMIT_WAIT_S, result.excerpt)
    reset = response.headers.get("x-ratelimit-reset", "")
    if not (reset.isascii() and reset.isdigit()):
        return result
    wait_s = min(max(float(reset) - at.timestamp(), 0.0), MAX_RETRY_AFTER_S)
    return SendResult(result.status, wait_s, result.excerpt)
