"""What the API returns about an installation's data, and what an upgrade may change of it."""

import asyncio
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from runlane.registry.policies.blackouts import PAUSE_WINDOW
from tests.e2e.versions import Version

_DETAILS = {
    "/v1/runs": ("/{id}", "/{id}/totals"),
    "/v1/jobs": ("/{id}/attempts", "/{id}/errors"),
    "/v1/work-items": ("/{id}",),
    "/v1/work-items/dead-letters": (),
    "/v1/schedules": ("/{id}/firings",),
    "/v1/definitions": (),
    "/v1/targets": (),
    "/v1/hosts": (),
    "/v1/services": (),
    "/v1/findings": ("/{id}", "/{id}/timeline"),
    "/v1/members": (),
    "/v1/pauses": (),
}
_QUERY = {"limit": 200, "with_children": "true"}

_CHANGES = {
    "0.1.0": (
        r"^ /v1/runs\S* (\S+ )?kind: ('tasks' became 'workflow'|'workflow' became 'scan')$",
        r"error: .*:\d+ in (\w+)' became .*, line \d+, in \1'$",
    ),
    "0.2.0": (r" status_text: ", r" steps \d+ result: None became '7.25'$"),
    "0.3.0": (r"(payload \w+|result|element_value): .*__runlane_type__.* became .*'snapshot'",),
    "0.4.0": (
        r" gaps \d+ description: 'The task failed' became 'The function failed'$",
        r" status_text: '(?P<text>.* running) tasks succeed\.' became '(?P=text) attempts succeed\.'$",
    ),
}
"""Patterns of the differences that the changelog lists, by the last release that answered otherwise."""
_TIME = re.compile(r"(\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d)")
_MOVING = r"/firings items \d+ recorded_at: "
"""A buffered firing is recorded again whenever it is looked at."""


async def read_responses(version: Version) -> dict[str, Any]:
    """Return the responses by path. A list is an object of its items by ID."""

    def read() -> dict[str, Any]:
        routes = version.api.get("/v1/openapi.json")["paths"]
        responses: dict[str, Any] = {}
        for path, details in _DETAILS.items():
            accepted = {each["name"] for each in routes[path]["get"].get("parameters", ())}
            query = {name: value for name, value in _QUERY.items() if name in accepted}
            items = version.api.get(path, query)["items"]
            responses[path] = {each.get("id") or each["item_id"]: each for each in items}
            for detail in (path + each.format(id=item["id"]) for item in items for each in details):
                responses[detail] = version.api.get(detail)
        return responses

    return await asyncio.to_thread(read)


def find_changes(before: dict[str, Any], after: dict[str, Any], release: str) -> list[str]:
    """Describe each value that is missing or different after the upgrade of a release. Fields may be new."""
    allowed = [each for last, patterns in _CHANGES.items() if release <= last for each in patterns]
    differences = (each for each in _compare("", before, after) if not _is_postponed_again(*each))
    changes = (f"{path}: {old!r} became {new!r}" for path, old, new in differences)
    return [each for each in changes if not any(re.search(pattern, each) for pattern in (*allowed, _MOVING))]


def _is_postponed_again(path: str, old: Any, new: Any) -> bool:
    """A paused job is put off for some hours at a time, and these may have passed since a dump was made."""
    if not path.endswith((" due_at", " waits_until", " status_text")):
        return False
    old_parts, new_parts = (_TIME.split(str(each)) for each in (old, new))
    if len(old_parts) != 3 or old_parts[::2] != new_parts[::2]:
        return False
    was, now_is = (datetime.fromisoformat(f"{parts[1]}Z") for parts in (old_parts, new_parts))
    return was <= datetime.now(UTC) < now_is and not (now_is - was) % PAUSE_WINDOW


def _compare(path: str, old: Any, new: Any) -> Iterator[tuple[str, Any, Any]]:
    if isinstance(old, dict) and isinstance(new, dict) and "__runlane_type__" not in new:
        for name, value in old.items():
            yield from _compare(f"{path} {name}", value, new.get(name, "(missing)"))
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _compare(f"{path} {index}", *pair)
    elif old != new:
        yield path, old, new
