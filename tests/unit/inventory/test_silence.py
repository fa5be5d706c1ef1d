"""The rule that tells a lost route from hosts that were switched off."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest

from runlane.inventory.findings.rechecks import has_left_private_network
from runlane.inventory.findings.silence import AddressReach, Outages, Response, find_outages, find_silent

NOW = datetime(2027, 1, 1, tzinfo=UTC)


def target(name: str, *silent: str, answers: bool = False, network: UUID | None = None) -> list[AddressReach]:
    responses = dict.fromkeys(silent, Response.SILENT) | ({"10.9.9.9": Response.ANSWERED} if answers else {})
    target_id = uuid4()
    return [
        AddressReach(target_id, name, network, uuid4(), address, response, NOW, None, False)
        for address, response in responses.items()
    ]


ONE, TWO = "10.0.0.1", "10.0.0.2"
LIVE = target("live", answers=True)


@pytest.mark.parametrize(
    ("reaches", "silent"),
    [
        ([target("a", ONE, TWO), LIVE], ["a"]),
        ([target("a", ONE, TWO, answers=True)], []),
        ([target("a", ONE)], []),
        ([target("a", ONE, "2001:db8::1")], []),
        ([target("a", ONE), target("b", ONE)], []),
        ([target("a", ONE), target("b", TWO), target("empty")], ["a", "b"]),
        ([target("a", ONE), target("b", TWO), LIVE], []),
        ([target("a", ONE), target("b", TWO), target("c", answers=True, network=UUID(int=1))], ["a", "b"]),
    ],
)
def test_only_several_addresses_without_any_answer_are_silent(
    reaches: list[list[AddressReach]], silent: list[str]
) -> None:
    found = find_silent([each for of_target in reaches for each in of_target])

    assert sorted({each.target for each in found}) == silent


@pytest.mark.parametrize(
    ("former", "current", "has_left"),
    [
        (ONE, ["1.2.3.4"], True),
        (ONE, [TWO], False),
        (ONE, [TWO, "1.2.3.4"], False),
        (ONE, [None], False),
        ("1.2.3.5", ["1.2.3.4"], False),
        (None, ["1.2.3.4"], False),
    ],
)
def test_only_a_move_from_a_private_to_public_addresses_may_be_a_lost_dns_view(
    former: str | None, current: list[str | None], has_left: bool
) -> None:
    assert has_left_private_network(former, current) is has_left


NEIGHBOR, FAR = "10.0.0.3", "10.0.1.1"


def host(address: str, response: Response = Response.SILENT, days: int = 1) -> AddressReach:
    """Build a host with a finding, which last answered `days` ago under daily scans."""
    answered_at = NOW - timedelta(days=days)
    gone_at = answered_at + timedelta(days=2) if response is Response.VANISHED and days > 1 else None
    return AddressReach(UUID(int=1), "a.test", None, uuid4(), address, response, answered_at, gone_at, True)


def live(address: str) -> AddressReach:
    return host(address, Response.ANSWERED)


def vanished(address: str, days: int = 1) -> AddressReach:
    return host(address, Response.VANISHED, days)


def first_miss(address: str, days: int = 1) -> AddressReach:
    return replace(host(address, days=days), is_first_miss=True)


PUBLIC = ("11.0.1.1", "11.0.2.1")
OUTAGES = {
    "neighbor-answers": [host(ONE), host(TWO), live(NEIGHBOR)],
    "two-subnets": [host(ONE), host(FAR), live("10.0.2.1")],
    "public-addresses": [host(each) for each in PUBLIC],
    "silent-and-vanished": [host(PUBLIC[0]), vanished(PUBLIC[1])],
    "host-retested-before": [first_miss(PUBLIC[0], 5), first_miss(PUBLIC[1])],
    "subnet": [host(ONE), host(TWO), live(FAR)],
    "ipv6-subnet": [host("2001:db8::1"), host("2001:db8::1:0:2"), live("2001:db8:0:1::1")],
    "hosts-of-two-ip-versions": [host(PUBLIC[0]), host("2001:db8::1")],
    "all-private-addresses": [host(ONE), host(FAR)],
    "one-has-no-finding": [host(ONE), replace(host(TWO), has_finding=False)],
    "answer-in-another-network": [host(ONE), host(TWO), replace(live(NEIGHBOR), network_id=uuid4())],
    "names": [vanished(ONE), vanished(FAR)],
    "name-and-route": [vanished(ONE), host(TWO)],
    "names-beside-an-answer": [vanished(ONE, 8), vanished(TWO, 8), live(NEIGHBOR)],
    "name-retested-before": [replace(vanished(ONE, 5), gone_at=None), vanished(FAR)],
    "private-addresses-in-turn": [host(ONE, days=3), replace(host(FAR), target_id=UUID(int=2))],
    "subnet-in-turn": [host("11.0.1.1", days=3), host("11.0.1.200"), live("11.0.2.1")],
    "ipv6-subnet-in-turn": [host("2a00::1", days=3), host("2a00::1:0:0:2"), live("2a00:0:0:1::1")],
    "target-in-turn": [replace(host(PUBLIC[n], days=1 + 2 * n), target_id=UUID(int=2)) for n in range(2)],
    "name-retested-since": [replace(vanished(ONE), gone_at=NOW), vanished(FAR)],
}
RETIREMENTS = {
    "one-host": [host(ONE)],
    "in-turn-beside-an-answer": [host(ONE, days=2), host(TWO), live(NEIGHBOR)],
    "in-turn-in-two-subnets": [host(ONE, days=2), first_miss(FAR), live("10.0.2.1")],
    "two-addresses-of-a-host": [replace(host(each), asset_id=UUID(int=2)) for each in PUBLIC],
    "aliases-for-each-ip-version": [
        *(replace(host(each), asset_id=UUID(int=2)) for each in (PUBLIC[0], "2001:db8::1")),
        *(host(each) for each in (PUBLIC[0], "2001:db8::1")),
    ],
    "months-apart": [host(ONE, days=60), host(TWO)],
    "no-findings": [replace(host(each), has_finding=False) for each in (ONE, TWO)],
    "names-in-turn": [vanished(ONE, 2), vanished(TWO)],
    "two-names-of-a-host": [vanished(ONE), vanished(ONE)],
    "two-addresses-of-a-name": [replace(vanished(each), asset_id=UUID(int=2)) for each in (ONE, TWO)],
    "new-names-beside-an-answer": [vanished(ONE), vanished(TWO), live(NEIGHBOR)],
    "aliases-of-answering-addresses": [first_miss(ONE), first_miss(TWO), live(ONE), live(TWO)],
    "names-months-apart": [replace(vanished(ONE, 60), gone_at=None), vanished(FAR)],
    "in-two-networks": [host(ONE), replace(host(TWO), network_id=UUID(int=3))],
    "renamed": [vanished(ONE, 8), vanished(TWO, 8), live(ONE), live(TWO)],
}


@pytest.mark.parametrize("case", [*OUTAGES, *RETIREMENTS])
def test_part_of_a_target_is_an_outage_only_if_it_fell_silent_together(case: str) -> None:
    reaches = (OUTAGES | RETIREMENTS)[case]

    found = find_outages([*reaches, live("1.2.3.4")], NOW)

    assert found == Outages(major=set(reaches[:2] if case in OUTAGES else ()), minor=set())


LARGE_ESTATE = [live(f"12.0.{number}.1") for number in range(100)]


@pytest.mark.parametrize("response", [Response.SILENT, Response.VANISHED])
@pytest.mark.parametrize(("count", "is_major"), [(3, False), (20, True)])
def test_a_few_hosts_of_a_large_estate_are_a_minor_outage(
    response: Response, count: int, is_major: bool
) -> None:
    lost = {host(f"11.0.{number}.1", response) for number in range(count)}

    found = find_outages([*lost, *LARGE_ESTATE], NOW)

    assert found == (Outages(lost, set()) if is_major else Outages(set(), lost))


def test_a_subnet_of_a_large_estate_is_a_major_outage() -> None:
    lost = {host("11.0.1.1"), host("11.0.1.2")}

    assert find_outages([*lost, *LARGE_ESTATE], NOW).major == lost


def test_hosts_of_an_earlier_outage_stay_together_and_take_in_no_lone_host() -> None:
    earlier = {first_miss(PUBLIC[0], 12), first_miss(PUBLIC[1], 8)}

    found = find_outages([*earlier, first_miss("11.0.3.1"), *LARGE_ESTATE], NOW, held=PUBLIC)

    assert found == Outages(set(), earlier)


def test_the_last_host_of_an_earlier_outage_ends_by_itself() -> None:
    reaches = [first_miss(PUBLIC[0], 8), live(PUBLIC[1])]

    assert find_outages(reaches, NOW, held=PUBLIC) == Outages(set(), set())
