"""Small requests that would cost a server much time or memory if it had no limits."""

import json
from typing import Final
from uuid import uuid4

import httpx2

from runlane.core import names
from runlane.scanning.tools.checks import get_release

ATTRIBUTE_BOMB: Final = (
    b'<!DOCTYPE nmaprun [<!ATTLIST a x CDATA "%b">]><nmaprun><host>%b</host></nmaprun>'
    % (b"x" * 100_000, b"<a/>" * 10_000)
)
"""140 KB of XML whose attribute default expands to 1 GB."""

INVALID_ITEMS: Final[dict[str, object]] = {"items": [{"kind": "a", "after": [[]] * 330}] * 1000}
"""1 MB of JSON whose validation errors would take 800 MB."""

COSTLY_TEXT: Final = ("password=a " * 6000)[:60_000]


def costly_pack(patterns: int) -> str:
    """Return a valid pack in which each pattern takes about a second to compile."""
    subjects = ["(?P<value>a)" + "[ -\uffff]" * 90 + str(number) for number in range(patterns)]
    predicates = {"note": {"title": "Note", "type": "text", "policy": "rank"}}
    return json.dumps({"name": "costly", "subjects": subjects, "predicates": predicates})


def failed_outcome(job_id: str, error: str = COSTLY_TEXT) -> dict[str, object]:
    outcome = {"job_id": job_id, "attempt": 1, "outcome": "tool_failed", "error": error, "coverage": {}}
    return outcome | {"complete": False, "reachable": True, "argv": None, "tool_version": None}


def invented_results() -> dict[str, object]:
    """Return a scan worker's report of 14 long errors in a batch that does not exist."""
    members = [failed_outcome(str(uuid4())) for _ in range(14)]
    return {"dispatch_id": str(uuid4()), "incarnation": str(uuid4()), "category": "bench", "members": members}


async def enroll(http: httpx2.AsyncClient) -> httpx2.Response:
    process = {"name": "host", "version": get_release(), "incarnation": str(uuid4())}
    return await http.post("/v1/worker/join", json=process | {"toolsets": ["probe"], "slots": {"probe": 1}})


def worker_headers(enrolled: httpx2.Response) -> dict[str, str]:
    """Return the headers that authenticate the worker which `enroll` created."""
    return {
        "Authorization": f"Bearer {enrolled.json()['token']}",
        names.WORKER_INCARNATION_HEADER: json.loads(enrolled.request.content)["incarnation"],
    }
