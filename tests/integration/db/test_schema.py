"""CHECK constraints match the enums and state machines in the code."""

import re
from typing import Any, get_args

import pytest

from runlane.bridge.events import Severity
from runlane.bridge.events.payloads.base import FindingSeverity
from runlane.core.outcomes import Outcome
from runlane.core.severities import RecordSeverity
from runlane.core.state_machine import StateMachine
from runlane.db.commands import CommandKind
from runlane.db.connection import Pool
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.lists import queries as inventory_queries
from runlane.registry.fleet.service import WorkerStatus
from runlane.registry.lifecycle.guards import LIVE_JOB
from runlane.registry.lifecycle.states import JOBS, RUNS, STEPS
from runlane.work.model import AttemptOutcome
from runlane.work.states import ENDED, WorkStatus

pytestmark = pytest.mark.integration

TABLES: list[tuple[str, StateMachine[Any, Any]]] = [
    ("jobs", JOBS),
    ("run_steps", STEPS),
    ("job_histories", RUNS),
]


async def checks(pool: Pool, table: str) -> list[str]:
    rows = await pool.fetch(
        "SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = $1::regclass AND contype = 'c'",
        table,
    )
    return [row[0] for row in rows]


def literals(definition: str) -> set[str]:
    return set(re.findall(r"'([a-z_]+)'::text", definition))


@pytest.mark.parametrize(("table", "machine"), TABLES, ids=[name for name, _ in TABLES])
async def test_check_constraints_list_the_states_of_the_machine(
    pool: Pool, table: str, machine: StateMachine[Any, Any]
) -> None:
    found = [literals(check) for check in await checks(pool, table)]

    assert {str(status) for status in type(machine.initial)} in found
    assert {str(status) for status in machine.terminal} in found


async def test_attempt_outcomes_match(pool: Pool) -> None:
    found = [literals(check) for check in await checks(pool, "job_attempts")]

    assert {str(outcome) for outcome in Outcome} in found


async def test_work_item_statuses_and_outcomes_match(pool: Pool) -> None:
    items = [literals(check) for check in await checks(pool, "work_items")]
    attempts = [literals(check) for check in await checks(pool, "work_attempts")]

    assert set(WorkStatus) in items
    assert set(ENDED) in items
    assert set(AttemptOutcome) - {AttemptOutcome.SNOOZED} in attempts  # A snooze is stored as `released`.


async def test_live_job_condition_excludes_terminal_statuses(pool: Pool) -> None:
    ends = [check for check in await checks(pool, "jobs") if LIVE_JOB.replace(" NULL", " NOT NULL") in check]

    assert [literals(check) for check in ends] == [{str(status) for status in JOBS.terminal}]


async def test_worker_statuses_match(pool: Pool) -> None:
    found = [literals(check) for check in await checks(pool, "workers")]

    assert {str(status) for status in WorkerStatus} in found


async def test_all_command_kinds_are_allowed(pool: Pool) -> None:
    found = [literals(check) for check in await checks(pool, "commands")]

    assert any({str(kind) for kind in CommandKind} <= kinds for kinds in found)


async def test_severities_are_the_same_wherever_they_are_listed(pool: Pool) -> None:
    severities = [str(severity) for severity in RecordSeverity]
    rows = await pool.fetch("""
        SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint
        WHERE contype = 'c' AND conname ~ 'severity' AND pg_get_constraintdef(oid) ~ 'ARRAY'""")
    ranking = await pool.fetchval("""
        SELECT generation_expression FROM information_schema.columns
        WHERE (table_schema, table_name, column_name) = ('public', 'vulnerabilities', 'severity_rank')""")

    assert len(rows) >= 4
    assert {name: literals(check) for name, check in rows} == {name: set(severities) for name, _ in rows}
    assert "{" + ",".join(severities) + "}" in ranking
    assert list(Severity) == [Severity.NONE, *severities]
    assert severities == list(get_args(FindingSeverity)) == list(get_args(inventory_queries.Severity))


async def test_finding_statuses_match(pool: Pool) -> None:
    found = [literals(check) for check in await checks(pool, "vulnerabilities")]

    assert set(FindingStatus) in found
