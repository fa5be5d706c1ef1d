"""Job state tracking in a probe batch, without processes."""

from hypothesis import given
from hypothesis import strategies as st

from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.worker.lines import DoneLine, RecordLine
from runlane.scanning.worker.tracker import TIMEOUT_MARGIN_S, ProbeTracker


def make_tracker(
    count: int, *, parallelism: int = 2, timeout_s: float = 10, output_bytes: int = 100
) -> ProbeTracker:
    jobs = [ClaimedJob(f"j{number}", number + 1, {}) for number in range(count)]
    tracker = ProbeTracker(jobs, output_bytes, timeout_s, parallelism)
    tracker.start_child(0.0)
    return tracker


def completed(job_id: str) -> DoneLine:
    return DoneLine(job_id, Outcome.COMPLETED, complete=True, reachable=True, coverage={"x": 1})


def ids(results: list[AttemptResult]) -> list[str]:
    return [result.job_id for result in results]


def test_result_combines_records_and_done_message() -> None:
    tracker = make_tracker(1)
    tracker.on_record(RecordLine("j0", b"{}"), 1.0)
    tracker.on_done(completed("j0"), 1.0)

    assert tracker.take_finished() == [
        AttemptResult(
            "j0",
            1,
            Outcome.COMPLETED,
            None,
            complete=True,
            reachable=True,
            coverage={"x": 1},
            records=(b"{}",),
        )
    ]
    assert tracker.is_done


def test_result_is_returned_once() -> None:
    tracker = make_tracker(2)
    tracker.on_done(completed("j0"), 1.0)

    assert ids(tracker.take_finished()) == ["j0"]
    assert tracker.take_finished() == []


def test_second_outcome_of_a_job_is_ignored() -> None:
    tracker = make_tracker(2)
    tracker.on_done(completed("j0"), 1.0)
    tracker.on_done(DoneLine("j0", Outcome.FATAL), 1.0)

    assert [result.outcome for result in tracker.take_finished()] == [Outcome.COMPLETED]


def test_cancelled_job_has_no_result() -> None:
    tracker = make_tracker(2)
    tracker.on_record(RecordLine("j0", b"{}"), 1.0)
    tracker.on_cancel("j0", 1.0)
    tracker.on_record(RecordLine("j0", b"{}"), 2.0)
    tracker.on_done(completed("j0"), 2.0)

    assert tracker.take_finished() == []
    assert [job.job_id for job in tracker.open_jobs()] == ["j1"]


def test_cancel_affects_only_its_attempt() -> None:
    tracker = make_tracker(1)

    assert tracker.has_open_attempt("j0", 1)
    assert not tracker.has_open_attempt("j0", 2)


def test_crash_fails_only_running_jobs() -> None:
    tracker = make_tracker(5, parallelism=2)
    tracker.on_done(completed("j0"), 1.0)
    tracker.take_finished()

    tracker.fail_running(Outcome.TOOL_FAILED, "crashed")

    assert ids(tracker.take_finished()) == ["j1", "j2"]
    assert [job.job_id for job in tracker.open_jobs()] == ["j3", "j4"]


def test_restart_discards_earlier_records() -> None:
    tracker = make_tracker(3, parallelism=1)
    tracker.on_record(RecordLine("j1", b"{}"), 1.0)
    tracker.fail_running(Outcome.TOOL_FAILED, "crashed")
    tracker.start_child(2.0)
    tracker.on_done(completed("j1"), 3.0)

    assert [(result.job_id, result.records) for result in tracker.take_finished()] == [("j0", ()), ("j1", ())]


def test_timeout_starts_when_job_starts() -> None:
    tracker = make_tracker(2, parallelism=1, timeout_s=10)

    assert tracker.expire(10 + TIMEOUT_MARGIN_S) == []
    assert tracker.expire(10.1 + TIMEOUT_MARGIN_S) == ["j0"]
    assert tracker.expire(20 + TIMEOUT_MARGIN_S) == []
    assert tracker.expire(20.3 + 2 * TIMEOUT_MARGIN_S) == ["j1"]


def test_timed_out_job_keeps_its_records() -> None:
    tracker = make_tracker(1)
    tracker.on_record(RecordLine("j0", b"{}"), 1.0)
    tracker.expire(100.0)

    (result,) = tracker.take_finished()
    assert (result.outcome, result.complete, result.records) == (Outcome.TIMED_OUT, False, (b"{}",))


def test_truncated_output_is_incomplete() -> None:
    tracker = make_tracker(1, output_bytes=5)

    assert tracker.on_record(RecordLine("j0", b"12345"), 1.0)
    assert not tracker.on_record(RecordLine("j0", b"6"), 1.0)
    (result,) = tracker.take_finished()
    assert (result.outcome, result.complete, result.records) == (Outcome.COMPLETED, False, (b"12345",))


def test_invalid_line_marks_running_jobs_incomplete() -> None:
    tracker = make_tracker(3, parallelism=2)
    tracker.on_invalid_line()
    for number in range(3):
        tracker.on_done(completed(f"j{number}"), 1.0)

    assert [result.complete for result in tracker.take_finished()] == [False, False, True]


def test_unrequested_cancellation_fails_job() -> None:
    tracker = make_tracker(1)
    tracker.on_done(DoneLine("j0", None), 1.0)

    assert [result.outcome for result in tracker.take_finished()] == [Outcome.TOOL_FAILED]


MOVES = st.lists(
    st.tuples(st.sampled_from(["record", "done", "drop", "expire", "crash", "child"]), st.integers(0, 5)),
    max_size=60,
)


@given(MOVES, st.integers(1, 4))
def test_every_job_ends_at_most_once_and_none_is_forgotten(
    moves: list[tuple[str, int]], parallelism: int
) -> None:
    tracker = make_tracker(6, parallelism=parallelism)
    ended: list[str] = []
    dropped: set[str] = set()
    for now, (move, number) in enumerate(moves):
        job_id = f"j{number}"
        match move:
            case "record":
                tracker.on_record(RecordLine(job_id, b"x" * 40), now)
            case "done":
                tracker.on_done(completed(job_id), now)
            case "drop":
                dropped |= {job_id} if tracker.has_open_attempt(job_id, number + 1) else set()
                tracker.on_cancel(job_id, now)
            case "expire":
                tracker.expire(now * 5.0)
            case "crash":
                tracker.fail_running(Outcome.TOOL_FAILED, "x")
            case _:
                tracker.start_child(now)
        ended += ids(tracker.take_finished())

    still_open = [job.job_id for job in tracker.open_jobs()]
    assert sorted([*ended, *dropped, *still_open]) == [f"j{number}" for number in range(6)]
