"""Fakes of the parts of the GitHub, Jira and Linear APIs that the ticket transport uses."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

from runlane.alerts.integrations.model import IntegrationKind
from tests.support.bus.receivers import Received, Reply, reply

TEAM = "0192d3a0-0000-7000-8000-0000000000aa"
PAGE_SIZE = 2
JIRA_GATEWAY = "/ex/jira/cloud-id"


def now() -> datetime:
    return datetime.now(UTC)


@dataclass
class Issue:
    key: str
    labels: list[str]
    fields: Mapping[str, Any]
    comments: list[Any] = field(default_factory=list)
    created_at: datetime = field(default_factory=now)
    updated_at: datetime = field(default_factory=now)
    closed_at: datetime | None = None
    reason: str = "completed"
    """Why it was closed: `completed`, `not_planned`, `duplicate` or `inactive`."""
    is_trashed: bool = False

    @property
    def is_open(self) -> bool:
        return self.closed_at is None

    def move(self, *, is_open: bool, reason: str = "completed") -> None:
        self.reason = reason
        self.updated_at = now()
        self.closed_at = None if is_open else self.updated_at


@dataclass
class FakeTracker:
    """The state of a fake tracker: its issues and a log of changes."""

    issues: list[Issue] = field(default_factory=list)
    unrelated: list[Issue] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    lost_after: str = ""
    """The next change with this name is applied, but gets a 502 response."""
    url: str = ""
    is_token_expired: bool = False
    is_hidden: bool = False
    hides_server_info: bool = False
    """Whether the token may not see the repository, project or team."""

    def respond(self, request: Received) -> Reply:
        before = len(self.changes)
        response = self.route(request, urlsplit(request.target))
        if len(self.changes) > before and self.changes[-1] == self.lost_after:
            self.lost_after = ""
            return Reply(502, b"lost response")
        return response

    def route(self, request: Received, target: Any) -> Reply:
        raise NotImplementedError

    def issue(self, key: str) -> Issue:
        return next(item for item in self.issues if item.key == key)

    def has(self, key: str) -> bool:
        return any(item.key == key for item in self.issues)

    def add(self) -> None:
        """Create an unrelated issue, which is listed before the others."""
        fields = {"body": "", "description": None}
        key = self.issues[0].key[:-1] + str(len(self.issues) + 1)
        self.unrelated.append(Issue(str(uuid4()) if len(key) > 9 else key, ["ENG-0"], fields))

    async def close(self, number: int = 1, reason: str = "completed") -> None:
        """Close an issue, as a user or a bot would."""
        self.issues[number - 1].move(is_open=False, reason=reason)

    def delete(self, number: int = 1) -> None:
        del self.issues[number - 1]

    def read(self, number: int = 1) -> tuple[bool, list[str]]:
        """Return whether an issue is open, and its comments."""
        issue = self.issues[number - 1]
        return issue.is_open, [str(each["body"]) for each in issue.comments]


def paginate(issues: list[Issue], start: int) -> tuple[list[Issue], int | None]:
    """Return a page, and the start of the next one."""
    end = start + PAGE_SIZE
    return issues[start:end], end if issues[end:] else None


class FakeGithub(FakeTracker):
    def route(self, request: Received, target: Any) -> Reply:
        assert request.headers["authorization"] == "Bearer token-of-github"
        assert request.headers["x-github-api-version"] == "2022-11-28"
        assert request.headers["user-agent"]
        if self.is_token_expired:
            return reply({"message": "Bad credentials"}, 401)
        if self.is_hidden:
            return reply({"message": "Not Found"}, 404)
        found = re.fullmatch(r"/repos/acme/app/issues(?:/(\d+))?(/comments)?", target.path)
        assert found, target.path
        key, comments = found.groups()
        if key is None:
            return self._all(request, parse_qs(target.query))
        if not self.has(key):
            return reply({"message": "Not Found"}, 404)
        issue = self.issue(key)
        if comments and request.method == "POST":
            self.changes.append("comment")
            issue.comments.append(request.json)
            return reply({"id": 1}, 201)
        if comments:
            assert parse_qs(target.query).keys() == {"since", "per_page"}
            return reply(issue.comments)
        if request.method == "PATCH":
            self.changes.append(request.json["state"])
            issue.move(is_open=request.json["state"] == "open")
        return reply(self._serialize(issue))

    def _all(self, request: Received, query: Mapping[str, list[str]]) -> Reply:
        if request.method == "GET":
            assert query["state"] == ["all"]
            since = datetime.fromisoformat(query["since"][0])
            changed = [item for item in self.unrelated + self.issues[::-1] if item.updated_at >= since]
            page, more = paginate(changed, (int(query["page"][0]) - 1) * PAGE_SIZE)
            return reply([self._serialize(item) for item in page], Link='<next>; rel="next"' if more else "")
        self.changes.append("create")
        issue = Issue(str(self.changes.count("create")), request.json["labels"], request.json)
        self.issues.append(issue)
        return reply(self._serialize(issue), 201)

    def _serialize(self, issue: Issue) -> dict[str, Any]:
        return {
            "number": int(issue.key),
            "html_url": f"https://github.test/acme/app/issues/{issue.key}",
            "state": "open" if issue.is_open else "closed",
            # The action for stale issues closes them as not planned.
            "state_reason": None if issue.is_open else issue.reason.replace("inactive", "not_planned"),
            "body": issue.fields["body"],
            **{name: getattr(issue, name) for name in ("created_at", "updated_at", "closed_at")},
        }


class FakeJira(FakeTracker):
    def route(self, request: Received, target: Any) -> Reply:
        assert request.headers["authorization"] == "Basic bWVAYWNtZS50ZXN0OnRva2VuLW9mLWppcmE="
        target = target._replace(path=target.path.removeprefix(JIRA_GATEWAY))
        if self.is_token_expired or self.is_hidden:  # The caller sees no issues, but searches succeed.
            headers = {"X_Seraph_LoginReason": "AUTHENTICATED_FAILED"} if self.is_token_expired else {}
            if target.path == "/rest/api/3/search/jql":
                return reply({"issues": []}, **headers)
            return reply({"errorMessages": ["Not found"]}, 404, **headers)
        if target.path == "/rest/api/3/serverInfo":
            if self.hides_server_info:
                return reply({"code": 401, "message": "Unauthorized; scope does not match"}, 401)
            return reply({"baseUrl": "https://acme.atlassian.test"})
        if target.path == "/rest/api/3/project/SEC":
            return reply({"id": "1", "key": "SEC"})
        if target.path == "/rest/api/3/search/jql":
            return self._search(request.json)
        if target.path == "/rest/api/3/issue":
            self.changes.append("create")
            fields = request.json["fields"]
            self.issues.append(Issue(f"SEC-{self.changes.count('create')}", fields["labels"], fields))
            return reply({"id": "1", "key": self.issues[-1].key, "self": ""}, 201)
        found = re.fullmatch(r"/rest/api/3/issue/(SEC-\d+)(?:/(comment|transitions))?", target.path)
        assert found, target.path
        if not self.has(found[1]):
            return reply({"errorMessages": ["Issue does not exist"]}, 404)
        issue = self.issue(found[1])
        if not found[2]:
            requested = parse_qs(target.query)["fields"][0].split(",")
            return reply({"key": issue.key, "fields": _fields(issue, requested)})
        return self._comment(issue, request) if found[2] == "comment" else self._move(issue, request)

    def _search(self, requested: Mapping[str, Any]) -> Reply:
        pattern = r'project = "SEC" AND (?:labels = "([a-z0-9-]+)"|updated >= (\d+)) ORDER BY created ASC'
        found = re.fullmatch(pattern, requested["jql"])
        assert found, requested
        matches = [
            item
            for item in self.unrelated + self.issues
            if (found[1] in item.labels if found[1] else item.updated_at.timestamp() * 1_000 >= int(found[2]))
        ]
        page, more = paginate(matches, int(requested["nextPageToken"] or 0))
        issues = [{"key": item.key, "fields": _fields(item, requested["fields"])} for item in page]
        return reply({"issues": issues} | ({"nextPageToken": str(more)} if more else {}))

    def _comment(self, issue: Issue, request: Received) -> Reply:
        if request.method == "GET":
            return reply({"comments": issue.comments, "total": len(issue.comments)})
        self.changes.append("comment")
        issue.comments.append(request.json)
        return reply({"id": "1"}, 201)

    def _move(self, issue: Issue, request: Received) -> Reply:
        if request.method == "GET":
            transitions = [("11", "To Do", False), ("21", "Won't Do", True), ("31", "Done", True)]
            offered = [
                {"id": key, "name": name, "to": _status(name, is_done=is_done)}
                for key, name, is_done in transitions
            ]
            return reply({"transitions": offered})
        chosen = request.json["transition"]["id"]
        issue.move(is_open=chosen == "11", reason="not_planned" if chosen == "21" else "completed")
        self.changes.append("open" if issue.is_open else "closed")
        return Reply(204)


class FakeLinear(FakeTracker):
    def delete(self, number: int = 1) -> None:
        """Move an issue to the trash, where searches of the archive still find it."""
        self.issues[number - 1].is_trashed = True

    def route(self, request: Received, target: Any) -> Reply:
        assert target.path == "/graphql"
        if request.headers["authorization"] != "token-of-linear" or self.is_token_expired:
            return reply({"errors": [{"message": "no", "extensions": {"code": "AUTHENTICATION_ERROR"}}]}, 401)
        query, variables = request.json["query"], request.json["variables"]
        if "workflowStates" in query:
            assert variables["team"] == TEAM
            # The newest state comes first, whatever its position.
            states = [{"id": "newest", "position": 2.0}, {"id": variables["type"], "position": 1.0}]
            return reply({"data": {"workflowStates": {"nodes": [] if self.is_hidden else states}}})
        if "issueCreate" in query and self.has(variables["input"]["id"]):
            return reply({"errors": [{"message": "conflict", "extensions": {"code": "INPUT_ERROR"}}]}, 400)
        for name, handler in (
            ("issueCreate", self._create),
            ("issueUpdate", self._update),
            ("commentCreate", self._comment),
            ("comments(", self._comments),
            ("issues(", self._find),
        ):
            if name in query:
                return reply({"data": handler(variables)})
        raise AssertionError(query)

    def _find(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        team, condition = variables["filter"]["and"]
        assert team == {"team": {"id": {"eq": TEAM}}}
        match condition:
            case {"id": {"eq": key}}:
                matches = [item for item in self.issues if item.key == key]
            case {"number": {"eq": number}, "team": {"key": {"eq": prefix}}}:
                matches = [item for item in self.issues if item.labels == [f"{prefix}-{number}"]]
            case _:
                since = datetime.fromisoformat(condition["updatedAt"]["gte"])
                matches = [item for item in self.unrelated + self.issues if item.updated_at >= since]
        page, more = paginate([] if self.is_hidden else matches, int(variables["after"] or 0))
        info = {"hasNextPage": bool(more), "endCursor": str(more)}
        return {"issues": {"nodes": [self._serialize(item) for item in page], "pageInfo": info}}

    def _create(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        self.changes.append("create")
        assert variables["input"]["teamId"] == TEAM
        self.issues.append(
            Issue(variables["input"]["id"], [f"ENG-{self.changes.count('create')}"], variables["input"])
        )
        return {"issueCreate": {"issue": self._serialize(self.issues[-1])}}

    def _update(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        issue = self.issue(variables["id"])
        assert variables["state"] != "newest"
        issue.move(is_open=variables["state"] != "completed")
        self.changes.append("open" if issue.is_open else "closed")
        return {"issueUpdate": {"success": True}}

    def _comment(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        self.changes.append("comment")
        self.issue(variables["input"]["issueId"]).comments.append(variables["input"])
        return {"commentCreate": {"success": True}}

    def _comments(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        comments = [comment for issue in self.issues for comment in issue.comments]
        return {
            "comments": {"nodes": [{"id": item["id"]} for item in comments if item["id"] == variables["id"]]}
        }

    def _serialize(self, issue: Issue) -> dict[str, Any]:
        state = "unstarted" if issue.is_open else _LINEAR_STATES[issue.reason]
        return {
            "id": issue.key,
            "url": f"https://linear.test/acme/issue/{issue.labels[0]}/changed-at-{issue.updated_at:%f}",
            "state": {"type": state},
            "description": issue.fields["description"],
            "createdAt": issue.created_at,
            "updatedAt": issue.updated_at,
            "completedAt": issue.closed_at if state == "completed" else None,
            "canceledAt": issue.closed_at if state != "completed" else None,
            "autoClosedAt": issue.closed_at if issue.reason == "inactive" else None,
            "trashed": issue.is_trashed or None,
        }


_LINEAR_STATES = {
    "completed": "completed",
    "not_planned": "canceled",
    "duplicate": "duplicate",
    "inactive": "completed",
}
_JIRA_RESOLUTIONS = {
    "completed": "Done",
    "not_planned": "Won't Do",
    "duplicate": "Duplicate",
    "inactive": "Stale",
}


def _fields(issue: Issue, requested: list[str]) -> dict[str, Any]:
    """Return only the requested fields, as Jira does."""
    times = {"updated": issue.updated_at, "statuscategorychangedate": issue.closed_at or issue.created_at}
    available = {
        "status": _status("To Do" if issue.is_open else "Closed", is_done=not issue.is_open),
        "resolution": None if issue.is_open else {"id": "1", "name": _JIRA_RESOLUTIONS[issue.reason]},
        "description": issue.fields["description"],
        **{name: time.strftime("%Y-%m-%dT%H:%M:%S.%f%z") for name, time in times.items()},
    }
    return {name: available[name] for name in requested}


def _status(name: str, *, is_done: bool) -> dict[str, Any]:
    return {"name": name, "statusCategory": {"id": 1, "key": "done" if is_done else "new"}}


CONFIGS: Mapping[IntegrationKind, Mapping[str, object]] = {
    IntegrationKind.GITHUB: {"repository": "acme/app", "labels": ["security"]},
    IntegrationKind.JIRA: {"email": "me@acme.test", "project": "SEC"},
    IntegrationKind.LINEAR: {"team_id": TEAM},
}
TRACKERS: Mapping[IntegrationKind, type[FakeTracker]] = {
    IntegrationKind.GITHUB: FakeGithub,
    IntegrationKind.JIRA: FakeJira,
    IntegrationKind.LINEAR: FakeLinear,
}
KINDS = sorted(CONFIGS)
