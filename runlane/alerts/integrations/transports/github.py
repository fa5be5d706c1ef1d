"""Creation and updating of GitHub issues for findings.

Each issue has a label that identifies its finding. Issues are looked up by this label, because GitHub's
search can lag behind and miss a new issue.

Source: GitHub REST API, "Issues", version 2022-11-28.
"""

from datetime import datetime
from typing import Annotated, Final, Literal
from urllib.parse import quote

from httpx2 import AsyncClient
from pydantic import BaseModel, Field, RootModel, StringConstraints

from runlane.alerts.integrations.transports.config import BaseUrl, Credential, TransportConfig
from runlane.alerts.integrations.transports.http_requests import MAX_RETRY_AFTER_S, OutboundResponse
from runlane.alerts.integrations.transports.tickets import Ticket, TicketContent, TrackerClient
from runlane.alerts.integrations.transports.transport import SendResult
from runlane.clients.egress_policy import DeliveryRejected

API_URL: Final = "https://api.github.com"

_Label = Annotated[str, StringConstraints(min_length=1, max_length=50)]
_FORBIDDEN: Final = 403
_TOO_MANY_REQUESTS: Final = 429


class GithubConfig(TransportConfig):
    """The settings of a GitHub integration: the repository (`owner/name`) and labels for every issue."""

    repository: Annotated[
        str, StringConstraints(pattern=r"^[A-Za-z0-9-]{1,39}/[A-Za-z0-9._-]*[A-Za-z0-9_-][A-Za-z0-9._-]*$")
    ]
    labels: Annotated[tuple[_Label, ...], Field(max_length=20)] = ()
    api_url: BaseUrl = API_URL


class GithubSecrets(TransportConfig):
    """A token with write access to the repository's issues."""

    token: Credential


class _LabelName(BaseModel):
    name: str


class _Issue(BaseModel):
    number: int
    html_url: str
    state: Literal["open", "closed"]
    labels: list[_LabelName] = []
    body: str | None = None


class _Comment(BaseModel):
    body: str | None = None


class GithubTracker:
    """The issue tracker operations for GitHub Issues."""

    def __init__(
        self, client: AsyncClient, at: datetime, config: GithubConfig, secrets: GithubSecrets
    ) -> None:
        headers = {
            "Accept": "application/vnd.github+json",
            "Authorization": f"Bearer {secrets.token}",
            "X-GitHub-Api-Version": "2022-11-28",
        }
        self._client = TrackerClient(client, at, headers, (secrets.token,), _to_result)
        self._labels = config.labels
        self._issues = f"{config.api_url}/repos/{config.repository}/issues"

    async def find(self, finding: TicketContent) -> Ticket | None:
        url = f"{self._issues}?labels={finding.marker}&state=all&per_page=1&sort=created&direction=asc"
        found = await self._client.fetch("GET", url, None, RootModel[list[_Issue]])
        if not found.root:
            return None
        return _ticket(found.root[0], is_new=finding.event_marker in (found.root[0].body or ""))

    async def open(self, finding: TicketContent) -> Ticket:
        labels = [finding.marker, *self._labels]
        body = {"title": finding.title, "body": finding.markdown, "labels": labels}
        issue = await self._client.fetch("POST", self._issues, body, _Issue)
        # GitHub drops labels that the token may not set, and later events would not find the issue.
        if finding.marker not in {label.name for label in issue.labels}:
            raise DeliveryRejected(
                "GitHub created the issue but did not add Runlane's tracking label, so Runlane cannot update "
                "the issue later. Use a token that can set labels."
            )
        return _ticket(issue, is_new=True)

    async def has_comment(self, ticket: Ticket, finding: TicketContent) -> bool:
        """Return whether the GitHub issue already has a comment about this event.

        The search covers only the first 100 comments that were posted after the event occurred.
        """
        since = quote(finding.since, safe="")
        url = f"{self._issues}/{ticket.key}/comments?since={since}&per_page=100"
        comments = await self._client.fetch("GET", url, None, RootModel[list[_Comment]])
        return any(finding.event_marker in (comment.body or "") for comment in comments.root)

    async def comment(self, ticket: Ticket, finding: TicketContent) -> None:
        await self._client.request(
            "POST", f"{self._issues}/{ticket.key}/comments", {"body": finding.markdown}
        )

    async def reopen(self, ticket: Ticket) -> None:
        await self._client.request("PATCH", f"{self._issues}/{ticket.key}", {"state": "open"})

    async def close(self, ticket: Ticket) -> None:
        state = {"state": "closed", "state_reason": "completed"}
        await self._client.request("PATCH", f"{self._issues}/{ticket.key}", state)


def _ticket(issue: _Issue, *, is_new: bool) -> Ticket:
    return Ticket(str(issue.number), issue.html_url, issue.state == "open", is_new)


def _to_result(response: OutboundResponse, at: datetime) -> SendResult:
    """Convert a GitHub response to a delivery result.

    GitHub can report a rate limit with status 403. Such a response is treated as a 429, so that the delivery
    is retried after the limit resets.
    """
    is_exhausted = response.headers.get("x-ratelimit-remaining") == "0"
    if response.status != _FORBIDDEN or not (is_exhausted or "retry-after" in response.headers):
        return response.to_result(at)
    result = response.to_result(at, status=_TOO_MANY_REQUESTS)
    reset = response.headers.get("x-ratelimit-reset", "")
    if result.retry_after_s is not None or not (reset.isascii() and reset.isdigit()):
        return result
    wait_s = min(max(float(reset) - at.timestamp(), 0.0), MAX_RETRY_AFTER_S)
    return SendResult(result.status, wait_s, result.excerpt)
