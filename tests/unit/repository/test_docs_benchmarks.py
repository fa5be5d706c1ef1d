"""The documentation that is generated from the benchmarks' results."""

import json
import shutil
import subprocess
from dataclasses import asdict
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import docs
from benchmarks.cost import Cost
from benchmarks.peers import rendering, runs
from benchmarks.peers.model import Comparison, System, Workload
from benchmarks.publishing import describe_commit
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
