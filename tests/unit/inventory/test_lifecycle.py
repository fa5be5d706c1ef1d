"""The life cycle of a finding, over sequences of causes."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.inventory.findings.lifecycle import (
    DISMISSED_STATUSES,
    ENDED_STATUSES,
    OPEN_STATUSES,
    Cause,
    CauseKind,
    DayPassed,
    Duplicate,
    FindingState,
    FindingStatus,
    FixReported,
    Location,
    NotSeen,
    Proof,
    Seen,
    Triaged,
    decide,
)

START = datetime(2027, 1, 1, 3, tzinfo=UTC)
ID = UUID(int=0)
FIRST = Location(UUID(int=1), START, "192.0.2.1", 80, "shop")
SECOND = Location(UUID(int=2), START, "192.0.2.2", 80, "shop")
FINDING = FindingState(START, START, [FIRST])


def day(number: float) -> datetime:
    return START + timedelta(days=number)


def miss(number: float, proof: Proof | None = None, *, of: Location | None = None) -> NotSeen:
    return NotSeen(ID, CauseKind.SCAN, day(number), "Reason.", proof, {of.id} if of else None, day(number))


def claim(number: float) -> NotSeen:
    return replace(miss(number), is_claimed=True)


def triage(number: float, status: str, until: float | None = None) -> Triaged:
    last_day = day(until).date() if until else None
    return Triaged(ID, CauseKind.PERSON, day(number), FindingStatus(status), accepted_until=last_day)


def report(number: float) -> FixReported:
    return FixReported(ID, CauseKind.TICKET, day(number))


def see(number: float) -> Seen:
    return Seen(ID, CauseKind.SCAN, day(number))


def apply(causes: Sequence[Cause], finding: FindingState = FINDING) -> FindingState:
    for cause in causes:
        if isinstance(cause, Seen):  # What a merge stores first.
            seen = [Location(e.id, cause.at, e.address, e.port, e.site) for e in finding.locations]
            finding = replace(finding, last_seen=cause.at, locations=seen)
        finding = decide(finding, cause).finding
    return finding


DAILY = [miss(number) for number in range(1, 16)]
CASES: dict[str, tuple[Sequence[Cause], str]] = {
    "one pass": ([miss(1, Proof.CHECK)], "open"),
    "two passes": ([miss(1, Proof.CHECK), miss(1.01, Proof.CHECK)], "resolved"),
    "two jobs of a run": (
        [miss(1, Proof.CHECK), replace(miss(1.01, Proof.CHECK), run_started_at=day(1))],
        "open",
    ),
    "passes with a sighting between": ([miss(1, Proof.CHECK), see(2), miss(3, Proof.CHECK)], "open"),
    "retest": ([replace(miss(1, Proof.PORT), is_retest=True)], "resolved"),
    "retest without proof": ([replace(miss(1), is_retest=True)], "open"),
    "port closed for hours": ([miss(1 + hour / 24, Proof.PORT) for hour in range(23)], "open"),
    "port closed for a day": ([miss(1 + hour / 24, Proof.PORT) for hour in range(25)], "closed"),
    "port closed in a rescan of the host": ([replace(miss(1, Proof.PORT), is_rescan=True)], "closed"),
    "pass in a rescan of the host": ([replace(miss(1, Proof.CHECK), is_rescan=True)], "resolved"),
    "accepted and port closed": (
        [triage(0.5, "accepted"), miss(1, Proof.PORT), miss(2, Proof.PORT)],
        "accepted",
    ),
    "claimed": ([claim(number) for number in range(1, 40)], "open"),
    "claimed and then silent": ([claim(0.5), *DAILY, miss(16, Proof.PORT), miss(17, Proof.PORT)], "open"),
    "claimed and confirmed": ([claim(0.5), triage(0.6, "confirmed"), *DAILY], "confirmed"),
    "claimed and reference removed": ([claim(0.5), miss(1, Proof.CHECK), miss(2, Proof.CHECK)], "resolved"),
    "claimed by its owner": ([claim(1), report(2), claim(3)], "closed"),
    "claimed after a report": ([report(1), claim(2)], "closed"),
    "claimed, reported and silent": ([claim(1), report(2), miss(3)], "closed"),
    "claimed and moved": ([claim(1), replace(miss(2), kind=CauseKind.MOVE)], "closed"),
    "claimed before a report": ([report(2), claim(1)], "open"),
    "claimed after the end": ([*DAILY, claim(16)], "closed"),
    "claimed for weeks and one pass": ([claim(0.5), *DAILY, miss(16, Proof.CHECK)], "open"),
    "claimed between two passes": ([miss(1, Proof.CHECK), claim(2), miss(3, Proof.CHECK)], "open"),
    "claimed in a retest": ([replace(claim(1), is_rescan=True, is_retest=True)], "open"),
    "claimed and released": ([claim(0.2), see(0.5), *DAILY], "closed"),
    "fourteen daily scans": (DAILY[:14], "open"),
    "fifteen daily scans": (DAILY, "closed"),
    "the last scan starts early": ([*DAILY[:14], miss(14.95)], "closed"),
    "hourly scans for three days": ([miss(1 + hour / 24) for hour in range(72)], "open"),
    "three weekly scans": ([miss(1), miss(8), miss(15)], "closed"),
    "two outages a year apart": ([miss(1), miss(2), miss(3), miss(400)], "open"),
    "a sighting restarts the count": ([*DAILY[:13], see(13.5), *DAILY[13:]], "open"),
    "no scan tries": ([miss(1), DayPassed(ID, CauseKind.TIME, day(400))], "open"),
    "returns": ([*DAILY, see(16)], "open"),
    "proof after the end": ([*DAILY, miss(16, Proof.CHECK), miss(17, Proof.CHECK)], "closed"),
    "report alone": ([report(1), DayPassed(ID, CauseKind.TIME, day(400))], "open"),
    "report and a try": ([report(1), miss(2)], "closed"),
    "report and proof": ([report(1), miss(2, Proof.PORT)], "resolved"),
    "report and an earlier try": ([report(2), miss(1)], "open"),
    "disproved report": ([report(1), see(2), miss(3)], "open"),
    "withdrawn report": ([report(1), triage(2, "confirmed"), miss(3)], "confirmed"),
    "accepted and fixed": ([triage(0.5, "accepted"), miss(1, Proof.CHECK), miss(2, Proof.CHECK)], "resolved"),
    "accepted and unseen": ([triage(0.5, "accepted"), *DAILY, see(16)], "accepted"),
    "accepted and reported": ([triage(0.5, "accepted"), report(1), miss(2)], "closed"),
    "last day": ([triage(1, "accepted", 5), DayPassed(ID, CauseKind.TIME, day(5))], "accepted"),
    "expired": ([triage(1, "accepted", 5), DayPassed(ID, CauseKind.TIME, day(6))], "open"),
    "expired unseen": (
        [triage(0.5, "accepted", 20), *DAILY, DayPassed(ID, CauseKind.TIME, day(21))],
        "closed",
    ),
    "reopened by hand": ([*DAILY, triage(15.5, "open"), miss(16)], "open"),
}


@pytest.mark.parametrize("case", CASES)
def test_status_after_causes(case: str) -> None:
    causes, status = CASES[case]

    assert apply(causes).status == status


@pytest.mark.parametrize(
    ("other", "causes", "status"),
    [
        (SECOND, [], "open"),
        (SECOND, DAILY, "closed"),
        (SECOND, [miss(3, Proof.CHECK), miss(4, Proof.CHECK)], "resolved"),
        (replace(SECOND, address=FIRST.address), DAILY, "resolved"),
        (replace(SECOND, address=FIRST.address), DAILY[:3], "open"),
        (replace(SECOND, address=FIRST.address), [miss(1, Proof.NAME)], "resolved"),
        (SECOND, [miss(1, Proof.NAME), miss(2, Proof.NAME)], "open"),
        (replace(SECOND, address=None, port=None), [miss(1, Proof.NAME), miss(2, Proof.NAME)], "resolved"),
        (replace(SECOND, address=FIRST.address, port=443), DAILY, "closed"),
    ],
)
def test_fix_is_verified_only_if_every_server_has_proof(
    other: Location, causes: list[Cause], status: str
) -> None:
    fixed = [miss(number, Proof.CHECK, of=FIRST) for number in (0.1, 0.2)]

    assert apply([*fixed, *causes], replace(FINDING, locations=[FIRST, other])).status == status


@pytest.mark.parametrize(
    ("address", "site", "status"),
    [
        (FIRST.address, "deployed anew", "accepted"),
        (SECOND.address, FIRST.site, "accepted"),
        (SECOND.address, "payments", "open"),
        (SECOND.address, None, "open"),
    ],
)
def test_dismissal_applies_only_to_the_judged_server(address: str, site: str | None, status: str) -> None:
    accepted = apply([triage(1, "accepted")])

    moved = replace(accepted, locations=[replace(SECOND, address=address, site=site)])

    assert apply([see(2)], moved).status == status


@pytest.mark.parametrize(("cause", "is_restarted"), [(see(16), True), (triage(16, "open"), False)])
def test_only_a_return_restarts_the_clock(cause: Cause, is_restarted: bool) -> None:
    dated = replace(FINDING, due_on=day(7).date(), dated_by="project")

    finding = apply([*DAILY, cause], dated)

    assert (finding.due_on, finding.reopened_at) == (
        (None, day(16)) if is_restarted else (dated.due_on, None)
    )


def test_claim_is_announced_once_whatever_people_answer() -> None:
    finding, announcements = FINDING, []
    for cause in (claim(1), claim(2), triage(3, "confirmed"), claim(4), miss(5), claim(6)):
        decision = decide(finding, cause)
        finding = decision.finding
        announcements.append(decision.explanation)

    assert announcements == ["Reason.", *[None] * 5]


def test_claim_at_one_of_two_locations_is_what_the_finding_says() -> None:
    claimed = replace(claim(2), reason="Somebody has claimed it.", location_ids={SECOND.id})

    finding = apply([miss(1, of=FIRST), claimed], replace(FINDING, locations=[FIRST, SECOND]))

    assert (finding.is_claimed, finding.status_reason) == (True, claimed.reason)


TIMES = st.floats(0.1, 40)
CAUSES = st.one_of(
    st.builds(see, TIMES),
    st.builds(miss, TIMES, st.sampled_from([None, *Proof]), of=st.sampled_from([None, FIRST, SECOND])),
    st.builds(report, TIMES),
    st.builds(claim, TIMES),
    st.builds(triage, TIMES, st.sampled_from(OPEN_STATUSES + DISMISSED_STATUSES)),
    st.builds(triage, TIMES, st.just("accepted"), TIMES),
    st.builds(DayPassed, st.just(ID), st.just(CauseKind.TIME), st.builds(day, TIMES)),
)


@given(st.lists(CAUSES, max_size=12))
def test_any_order_keeps_the_state_consistent_and_has_an_exit(causes: list[Cause]) -> None:
    finding = replace(FINDING, locations=[FIRST, SECOND])
    for cause in causes:
        before, finding = finding, apply([cause], finding)

        assert (finding.status in ENDED_STATUSES) == (finding.ended_at is not None)
        assert finding.open_locations or finding.status not in OPEN_STATUSES
        assert (finding.changed_at or START) >= (before.changed_at or START)
        assert decide(finding, cause).finding.status == finding.status
    unseen = apply([miss(number) for number in range(41, 56)], finding)
    assert (unseen.status in OPEN_STATUSES) == (
        finding.is_claimed and unseen.is_claimed and finding.status in OPEN_STATUSES
    )
    assert apply([report(41), miss(42)], finding).status in ENDED_STATUSES
    assert apply([Duplicate(ID, CauseKind.MOVE, day(41), "Same.")], finding).status in ENDED_STATUSES
    assert apply([see(41)], finding).status not in ENDED_STATUSES
