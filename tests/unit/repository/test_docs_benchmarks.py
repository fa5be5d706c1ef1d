"""The documentation that is generated from the benchmarks' results."""

import json
import re
import shutil
import subprocess
from dataclasses import asdict
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import docs
from benchmarks.cost import Cost
from benchmarks.estate.rendering import projection
from benchmarks.peers import rendering, runs, steady, waiting_tables
from benchmarks.peers.model import (
    Comparison,
    Occupancy,
    ShortRun,
    SteadyResults,
    System,
    WaitingResults,
    WaitingTasks,
    Workload,
)
from benchmarks.peers.queues.task_log import TaskLog
from benchmarks.publishing import RECORDED, Document, describe_commit
from benchmarks.scaling import Point

ORIGIN = {"date": "2026-12-01", "commit": "abc1234", "cores": 2, "machine": "x86_64", "python": "3.11.7"}


def cost(jobs_per_s: float = 100, cpu_ms: float = 1, wal_bytes: int = 5_000) -> Cost:
    return Cost(1_000, 1_000 / jobs_per_s, {"postgres": cpu_ms}, 0.0, 1_000 * wal_bytes)


def comparison() -> Comparison:
    results = Comparison({"pgqueuer": "1.6.0"})
    for system in System:
        workloads = [Workload.EVENTS] if system.is_runlane else list(Workload)
        results.rounds[system] = {workload: [cost()] for workload in workloads}
        results.latency_ms[system] = [5.0, 9.0]
        results.recovery_s[system] = None if system is System.WORK else 2.5
    results.rounds[System.REGISTRY][Workload.EVENTS] = [cost(10), cost(9_000), cost(1_000)]
    results.rounds[System.PGQUEUER] |= {Workload.WRITES: [cost(2_000)], Workload.EVENTS: [cost(800)]}
    return results


def test_generated_benchmark_docs_match_the_recorded_results() -> None:
    stale = [path.name for path, content in docs.render().items() if path.read_text() != content]

    assert stale == [], "Run `make bench-docs`."


def test_estate_projection_counts_every_process() -> None:
    document = json.loads((RECORDED / "estate.json").read_text())
    document["large"] |= {"sites": 100_000, "cpu_s_by_group": {"probes": 3_600, "a new process": 7_200}}

    hours = re.findall(r"^\|[^|]+\| ([\d.]+) h ", projection(document), re.MULTILINE)

    assert sum(map(float, hours)) == 3


def test_peer_tables_and_chart_show_losses() -> None:
    document = json.loads(json.dumps({"origin": ORIGIN, **asdict(comparison())}))

    tables = rendering.tables(document)
    chart = ElementTree.fromstring(rendering.chart(document))  # noqa: S314

    assert "| 1,000 | 10 / 9,000 / 1,000 |" in tables
    assert "| Runlane work queue | 5 ms | 9 ms | Over 40 s |" in tables
    texts = [element.text for element in chart.findall("{*}text")]
    start = texts.index("Equal writes: jobs per second")
    assert texts[start + 1 : start + 5] == ["pgqueuer", "2,000", "Runlane registry", "1,000"]


def test_tables_of_runs_show_the_loss_and_mark_what_is_calculated() -> None:
    cpu_s = dict.fromkeys(("postgres", "temporal", "core", "lanes", "work", "api"), 4.0)
    rounds = {System.REGISTRY: [Cost(100, 20, cpu_s, 0, 0)], System.TEMPORAL: [cost(20, cpu_ms=80)]}
    document = {"origin": ORIGIN, **asdict(Comparison(runs=rounds))}

    assert "| Runs per second | 5.0 | 20.0 |" in runs.headline(document)
    assert "3.00 times the CPU" in runs.section(document)
    assert "| For 50 a second, calculated |" in runs.projection(document)
    assert "| Core worker | 40 ms | 25 | 3 replicas | 29 replicas |" in runs.projection(document)


def record(results: Comparison) -> Document:
    document: Document = json.loads(json.dumps({"origin": ORIGIN, **asdict(results)}))
    return document


def test_cpu_of_waiting_runs_leaves_out_the_idle_cost() -> None:
    idle = {
        System.REGISTRY: Cost(1, 30, {"core": 3}, 0, 0),
        System.TEMPORAL: Cost(1, 30, {"temporal": 0}, 0, 0),
    }
    load = {
        System.REGISTRY: Cost(100, 50, {"core": 25}, 0, 0),
        System.TEMPORAL: Cost(100, 50, {"temporal": 5}, 0, 0),
    }
    quick = {system: [cost()] for system in runs.LABELS}
    document = record(Comparison(runs=quick, steady=SteadyResults(idle, {"signal": load})))

    assert "| A signal and a timer | 200 ms | 50 ms | 4.0 × |" in steady.section(document)
    assert "| A signal and a timer (CPU) | 200 ms | 50 ms | Not measured |" in steady.headline(
        document, document
    )


def test_tables_of_waiting_tasks_mark_missed_targets() -> None:
    tasks = {
        System.REGISTRY: WaitingTasks(Occupancy(1_000, 1_000, 210), cost(jobs_per_s=100), 1),
        System.TEMPORAL: WaitingTasks(Occupancy(1_000, 1_000, 70), cost(jobs_per_s=110), 1),
    }
    results = WaitingResults(
        tasks,
        ShortRun(50, idle_s=0.1, beside_s=0.15),
        runs=Occupancy(1_000, 999, 220),
        forked=Occupancy(50, 50, 700),
        isolated=Occupancy(50, 50, 7_000),
    )
    document = record(Comparison(waiting=results))

    section = waiting_tables.section(document)

    assert "| time of the async tasks ÷ Temporal's | 1.10 × | ≤ 1.25 |" in section
    assert "| memory of the async tasks ÷ Temporal's | 3.00 × | ≤ 2.5, **missed** |" in section
    assert "| 999 | ≥ 1,000, **missed** |" in section
    assert "| memory of forked sync tasks ÷ isolated | 0.10 × | ≤ 0.25 |" in section
    assert "| Async tasks | 1,000 of 1,000 | 210 MiB |" in waiting_tables.worker_memory(document)


def test_task_log_counts_only_overlapping_tasks_as_at_once(tmp_path: Path) -> None:
    log = TaskLog(tmp_path)

    with log.record_task(), log.record_task():
        pass
    with log.record_task():
        pass

    assert (log.count_started(), log.count_max_at_once()) == (3, 2)


def test_point_is_the_total_of_its_rounds() -> None:
    point = Point.total([Point("run_size", 1_000, 10, cost(cpu_ms=ms)) for ms in (1, 2, 6)])

    assert (point.x, point.batches, point.cost.jobs, point.cost.cpu_ms_per_job) == (1_000, 30, 3_000, 3)


@pytest.mark.skipif(shutil.which("git") is None, reason="no git on this machine")
def test_only_changed_code_marks_results_as_dirty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    code, results = tmp_path / "benchmarks" / "work.py", tmp_path / "benchmarks" / "results" / "bench.json"
    results.parent.mkdir(parents=True)
    code.touch()
    results.touch()
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for arguments in (["init"], ["add", "."], ["commit", "-m", "Test"]):
        subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)
    commit = describe_commit(tmp_path)

    results.write_text("{}")
    assert describe_commit(tmp_path) == commit
    code.write_text("pass")
    assert describe_commit(tmp_path) == f"{commit}-dirty"
