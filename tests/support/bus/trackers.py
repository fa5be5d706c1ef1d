"""Fakes of the parts of the GitHub, Jira and Linear APIs that the ticket transport uses."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qs, urlsplit

from runlane.alerts.integrations.model import IntegrationKind
from tests.support.bus.receivers import Received, Reply, reply

TEAM = "0192d3a0-0000-7000-8000-0000000000aa"


@dataclass
class Issue:
    key: str
    labels: list[str]
    fields: Mapping[str, Any]
    is_open: bool = True
    comments: list[Any] = field(default_factory=list)


@dataclass
class FakeTracker:
    """The state of a fake tracker: its issues and a log of changes."""

    issues: list[Issue] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    lost_after: str = ""
    """The next change with this name is applied, but gets a 502 response."""
    url: str = ""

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


class FakeGithub(FakeTracker):
    may_label = True

    def route(self, request: Received, target: Any) -> Reply:
        assert request.headers["authorization"] == "Bearer token-of-github"
        assert request.headers["x-github-api-version"] == "2022-11-28"
        assert request.headers["user-agent"]
        found = re.fullmatch(r"/repos/acme/app/issues(?:/(\d+))?(/comments)?", target.path)
        assert found, target.path
        key, comments = found.groups()
        if key is None:
            return self._all(request, parse_qs(target.query))
        issue = self.issue(key)
        if comments and request.method == "POST":
            self.changes.append("comment")
            issue.comments.append(request.json)
            return reply({"id": 1}, 201)
        if comments:
            assert parse_qs(target.query) == {"since": ["2026-12-01T08:00:00Z"], "per_page": ["100"]}
            return reply(issue.comments)
        if request.method == "PATCH":
            self.changes.append(request.json["state"])
            issue.is_open = request.json["state"] == "open"
        return reply(self._serialize(issue))

    def _all(self, request: Received, query: Mapping[str, list[str]]) -> Reply:
        if request.method == "GET":
            assert query["state"] == ["all"]
            return reply([self._serialize(item) for item in self.issues if query["labels"][0] in item.labels])
        self.changes.append("create")
        labels = request.json["labels"] if self.may_label else []
        issue = Issue(str(len(self.issues) + 1), labels, request.json)
        self.issues.append(issue)
        return reply(self._serialize(issue), 201)

    def _serialize(self, issue: Issue) -> dict[str, Any]:
        return {
            "number": int(issue.key),
            "html_url": f"https://github.test/acme/app/issues/{issue.key}",
            "state": "open" if issue.is_open else "closed",
            "body": issue.fields["body"],
            "labels": [{"name": label, "color": "ededed"} for label in issue.labels],
        }


class FakeJira(FakeTracker):
    def route(self, request: Received, target: Any) -> Reply:
        assert request.headers["authorization"] == "Basic bWVAYWNtZS50ZXN0OnRva2VuLW9mLWppcmE="
        if target.path == "/rest/api/3/search/jql":
            return self._search(request.json)
        if target.path == "/rest/api/3/issue":
            self.changes.append("create")
            fields = request.json["fields"]
            self.issues.append(Issue(f"SEC-{len(self.issues) + 1}", fields["labels"], fields))
            return reply({"id": "1", "key": self.issues[-1].key, "self": ""}, 201)
        found = re.fullmatch(r"/rest/api/3/issue/(SEC-\d+)/(comment|transitions)", target.path)
        assert found, target.path
        issue = self.issue(found[1])
        return self._comment(issue, request) if found[2] == "comment" else self._move(issue, request)

    def _search(self, requested: Mapping[str, Any]) -> Reply:
        found = re.fullmatch(
            r'project = "SEC" AND labels = "([a-z0-9-]+)" ORDER BY created ASC', requested["jql"]
        )
        assert found, requested
        issues = [
            {"id": "1", "key": item.key, "fields": _fields(item, requested["fields"])}
            for item in self.issues
            if found[1] in item.labels
        ]
        return reply({"issues": issues, "isLast": True})

    def _comment(self, issue: Issue, request: Received) -> Reply:
        if request.method == "GET":
            return reply({"comments": issue.comments, "total": len(issue.comments)})
        self.changes.append("comment")
        issue.comments.append(request.json)
        return reply({"id": "1"}, 201)

    def _move(self, issue: Issue, request: Received) -> Reply:
        if request.method == "GET":
            transitions = [("11", "Start", False), ("31", "Finish", True)]
            offered = [
                {"id": key, "name": name, "to": _status(is_done=is_done)}
                for key, name, is_done in transitions
            ]
            return reply({"transitions": offered})
        issue.is_open = request.json["transition"]["id"] == "11"
        self.changes.append("open" if issue.is_open else "closed")
        return Reply(204)


class FakeLinear(FakeTracker):
    def route(self, request: Received, target: Any) -> Reply:
        assert target.path == "/graphql"
        if request.headers["authorization"] != "token-of-linear":
            return reply({"errors": [{"message": "no", "extensions": {"code": "AUTHENTICATION_ERROR"}}]}, 401)
        query, variables = request.json["query"], request.json["variables"]
        if "workflowStates" in query:
            assert variables["team"] == TEAM
            return reply({"data": {"workflowStates": {"nodes": [{"id": variables["type"]}]}}})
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
        return {
            "issues": {
                "nodes": [self._serialize(item) for item in self.issues if item.key == variables["id"]]
            }
        }

    def _create(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        self.changes.append("create")
        assert variables["input"]["teamId"] == TEAM
        self.issues.append(Issue(variables["input"]["id"], [], variables["input"]))
        return {"issueCreate": {"issue": self._serialize(self.issues[-1])}}

    def _update(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        issue = self.issue(variables["id"])
        issue.is_open = variables["state"] != "completed"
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
        state = "unstarted" if issue.is_open else "completed"
        url = f"https://linear.test/acme/issue/{self.issues.index(issue) + 1}"
        description = issue.fields["description"]
        return {"id": issue.key, "url": url, "state": {"type": state}, "description": description}


def _fields(issue: Issue, requested: list[str]) -> dict[str, Any]:
    """Return only the requested fields, as Jira does."""
    available = {"status": _status(is_done=not issue.is_open), "description": issue.fields["description"]}
    return {name: available[name] for name in requested}


def _status(*, is_done: bool) -> dict[str, Any]:
    return {"name": "any", "statusCategory": {"id": 1, "key": "done" if is_done else "new"}}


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
