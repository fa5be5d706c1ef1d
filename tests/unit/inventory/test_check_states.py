"""What a lack of findings means for a host."""

from uuid import UUID

import pytest

from runlane.inventory.lists.check_states import Attempt, CheckState, judge


def ports(reason: str | None = None) -> Attempt:
    return Attempt(UUID(int=1), None, False, "portprobe", reason, None, has_checked=True)


def job(port: int, tool: str | None, reason: str | None = None, *, passed: bool = True) -> Attempt:
    return Attempt(UUID(int=1), UUID(int=port), port != 22, tool, reason, None, has_checked=passed)


WEB, SSH = job(443, "webcheck"), job(22, "netcheck")
REFUSED = job(443, "webcheck", "blocked", passed=False)


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        ([], "not_scanned"),
        ([ports()], "checked"),
        ([ports("unresolved")], "no_address"),
        ([ports("unreachable")], "no_response"),
        ([ports("unreachable"), ports()], "checked"),
        ([ports("silent_ports")], "partly_checked"),
        ([ports("all_ports_open"), WEB], "blocked"),
        ([ports(), job(443, None, passed=False)], "not_scanned"),
        ([ports(), job(443, "netcheck"), job(443, "webcrawl", passed=False)], "not_scanned"),
        ([ports(), WEB, SSH], "checked"),
        ([ports(), WEB, job(80, "webcheck", "redirected", passed=False)], "checked"),
        ([ports(), WEB, job(22, None, passed=False)], "partly_checked"),
        ([ports(), WEB, job(443, "webcheck", "server_error")], "partly_checked"),
        ([ports(), WEB, job(443, "webcheck", "unreachable")], "no_response"),
        ([WEB, ports("unreachable")], "partly_checked"),
        ([ports(), SSH, REFUSED, job(443, "netcheck")], "blocked"),
        ([ports(), WEB, REFUSED], "blocked"),
        ([ports(), REFUSED, WEB], "checked"),
    ],
)
def test_only_a_host_whose_services_all_completed_their_checks_is_checked(
    attempts: list[Attempt], expected: str
) -> None:
    assert judge(attempts) is CheckState(expected)
