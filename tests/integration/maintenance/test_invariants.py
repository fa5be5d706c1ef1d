"""Every invariant holds on healthy data and detects a planted violation."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from runlane.bridge.events import Lane
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.maintenance.invariants import INVARIANTS, check
from tests.support.bus.outbox_edits import on_event_rows

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]

# One run: step a with two attempts, then step b with a job in every final status. Three work items: one done,
# one failed and archived, and one that depends on both.
HEALTHY = """
INSERT INTO workspaces (id, name) VALUES ('{w}', 'w'), ('{other}', 'other');
INSERT INTO workers (id, tenancy, workspace_id, name, token_digest)
  VALUES ('{worker}', 'workspace', '{w}', 'k', decode(repeat('ab', 32), 'hex'));
INSERT INTO targets (id, workspace_id, kind, value) VALUES ('{target}', '{w}', 'domain', 'lab.test');
INSERT INTO job_histories (id, workspace_id, name, status, definition, closed_at)
  VALUES ('{run}', '{w}', 'r', 'completed', '{{}}', now());
INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, scope_as_of, opened_at,
                       closed_at)
  VALUES ('{w}', '{run}', 'a', 0, 'a', 'dnsprobe', 'completed', now(), now(), now() - interval '8 minutes'),
         ('{w}', '{run}', 'b', 1, 'b', 'portprobe', 'completed', now(), now(), now());
INSERT INTO run_needs (workspace_id, run_id, step_id, needs) VALUES ('{w}', '{run}', 'b', 'a');
INSERT INTO jobs (id, workspace_id, run_id, step_id, tool_id, toolset, category, target_id, subject_id,
                  ordinal, spec, status, attempt, failures, worker_id, picked_at, completed_at)
  SELECT id, '{w}', '{run}', step, 'noop', 'probe', 'bench', '{target}', '{target}',
         n, '{{}}', status, attempt, failures, '{worker}', now(), now()
  FROM (VALUES ('{first}'::uuid, 'a', 0, 'completed', 2, 1), ('{second}', 'b', 1, 'completed', 1, 0),
               ('{failed}', 'b', 2, 'failed', 1, 0), ('{skipped}', 'b', 3, 'skipped', 0, 0),
               ('{cancelled}', 'b', 4, 'cancelled', 0, 0)) AS j (id, step, n, status, attempt, failures);
INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                          claimed_at, ended_at, outcome, charged)
  SELECT id, attempt, '{w}', '{target}', '{worker}', '{worker}', 'key', now() - age, now(), outcome, charged
  FROM (VALUES ('{first}'::uuid, 1, interval '10 minutes', 'tool_failed', true),
               ('{first}', 2, interval '9 minutes', 'completed', false),
               ('{second}', 1, interval '7 minutes', 'completed', false),
               ('{failed}', 1, interval '7 minutes', 'fatal', false))
    AS a (id, attempt, age, outcome, charged);
INSERT INTO outbox (workspace_id, event_id, type, subject, data, bus_seq)
  SELECT '{w}', gen_random_uuid(), 'job.' || what, 'job/' || j.id, '{{}}',
         row_number() OVER (ORDER BY what = 'created' DESC, j.id)
  FROM jobs j CROSS JOIN LATERAL unnest(ARRAY['created', j.status]) AS what
  ORDER BY what = 'created' DESC, j.id;
UPDATE bus_state SET published_seq = 13, last_seq = 13;
INSERT INTO audit_events (workspace_id, event_id, bus_seq, type, subject, severity, data, occurred_at)
  SELECT workspace_id, event_id, bus_seq, type, subject, 'info', data, now() FROM outbox
  WHERE type = 'job.cancelled';
INSERT INTO work_items (workspace_id, id, kind, lane, status, priority, open_deps, attempt, epoch,
                        lease_token, worker, ended_at, archived_at)
  SELECT '{w}', id, 'render_doc', 'general', status, 5, open_deps, attempt, epoch, '{run}', 'k', ended_at,
         archived_at
  FROM (VALUES ('{done}'::uuid, 'done', 0, 2, 1, now(), NULL::timestamptz),
               ('{broken}', 'failed', 0, 1, 0, now(), now()),
               ('{waiting}', 'pending', 1, 0, 0, NULL, NULL))
    AS i (id, status, open_deps, attempt, epoch, ended_at, archived_at);
INSERT INTO work_item_edges (workspace_id, item_id, dep_id, satisfied_at)
  VALUES ('{w}', '{waiting}', '{done}', now()), ('{w}', '{waiting}', '{broken}', NULL);
INSERT INTO work_item_details (workspace_id, item_id, payload)
  SELECT workspace_id, id, '{{}}' FROM work_items WHERE archived_at IS NULL;
INSERT INTO work_item_archive (workspace_id, item_id, details, attempts)
  VALUES ('{w}', '{broken}', '{{}}', '[]');
INSERT INTO work_attempts (workspace_id, item_id, attempt, epoch, token, worker, claimed_at, lease_until,
                           ended_at, outcome)
  SELECT '{w}', id, attempt, 0, '{run}', 'k', now() - since, now() - until, now() - until, outcome
  FROM (VALUES ('{done}'::uuid, 1, interval '9 minutes', interval '8 minutes', 'failed'),
               ('{done}', 2, interval '7 minutes', interval '6 minutes', 'done'))
    AS a (id, attempt, since, until, outcome);
INSERT INTO outbox (workspace_id, event_id, type, subject, data, bus_seq)
  SELECT '{w}', gen_random_uuid(), 'work_item.' || type, 'work_item/' || id, '{{}}', seq
  FROM (VALUES ('{done}'::uuid, 'failed', 11), ('{done}', 'done', 12), ('{broken}', 'failed', 13))
    AS e (id, type, seq);
"""

VIOLATIONS = {
    "I1.one_attempt": """
        UPDATE job_attempts SET ended_at = NULL, outcome = NULL, charged = false WHERE job_id = '{first}'
        """,
    "I1.one_owner": "UPDATE job_attempts SET ended_at = NULL, outcome = NULL WHERE job_id = '{second}'",
    "I1.one_item": """UPDATE work_item_details SET provenance = jsonb_build_object('job', '{first}')
                      WHERE item_id = '{done}'""",
    "I2.one_terminal_event": "UPDATE outbox SET type = 'job.failed' WHERE type = 'job.skipped'",
    "I3.no_double_merge": """
        UPDATE job_attempts SET outcome = 'completed' WHERE job_id = '{first}' AND attempt = 1
        """,
    "I3.merged_is_completed": """
        UPDATE job_attempts SET outcome = 'lost' WHERE job_id = '{second}'
        """,
    "I3.records_add_up": """
        UPDATE job_attempts SET summary = '{{"read": 8, "merged": 3, "duplicate": 1, "rejected": 0}}'
        """,
    "I3.closures_cascade": """
        INSERT INTO assets (id, workspace_id, target_id, value, first_seen, last_seen, gone_at)
          VALUES ('{first}', '{w}', '{target}', 'gone.lab.test', 'epoch', 'epoch', now());
        INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
          VALUES ('{w}', '{first}', 22, 'tcp', 'epoch', 'epoch')
        """,
    "I4.failure_count": "UPDATE jobs SET failures = 0 WHERE id = '{first}'",
    "I5.closed_runs_have_no_live_jobs": """
        UPDATE jobs SET status = 'pending', completed_at = NULL WHERE id = '{skipped}'
        """,
    "I5.closed_runs_have_no_open_steps": """
        UPDATE run_steps SET status = 'running', closed_at = NULL WHERE step_id = 'b'
        """,
    "I5.cancels_end": """
        INSERT INTO operations (workspace_id, action, filter) VALUES ('{w}', 'jobs.cancel', '{{}}')
        """,
    "I5.one_child": """
        UPDATE job_histories SET parent_id = id, parent_job_id = '{skipped}', status = 'running',
          closed_at = NULL;
        UPDATE jobs SET tool_id = 'child' WHERE id = '{skipped}'
        """,
    "I5.chains_are_linked": "UPDATE job_histories SET next_id = uuidv7()",
    "I5.runs_close": "UPDATE job_histories SET status = 'running', closed_at = NULL",
    "I6.cause_before_effect": "UPDATE run_steps SET closed_at = now() WHERE step_id = 'a'",
    "I6.subjects_keep_their_order": """
        UPDATE outbox SET bus_seq = 14 - bus_seq
        """,
    "I7.contiguous_sequence": "UPDATE outbox SET bus_seq = bus_seq + 1 WHERE bus_seq > 5",
    "I7.all_published": "UPDATE bus_state SET published_seq = 9",
    "I7.stream_is_the_outbox": "UPDATE outbox SET bus_seq = bus_seq + 1",
    "I8.lanes_are_done": "UPDATE lane_checkpoints SET last_seq = 9",
    "I8.audit_is_complete": """
        INSERT INTO outbox (workspace_id, event_id, type, subject, data)
        VALUES ('{w}', gen_random_uuid(), 'job.cancelled', 'job/x', '{{}}')
        """,
    "I8.audit_keeps_order": """
        INSERT INTO audit_events (workspace_id, event_id, bus_seq, type, subject, severity, data, occurred_at)
        VALUES ('{w}', gen_random_uuid(), 1, 'job.cancelled', 'job/x', 'info', '{{}}', now())
        """,
    "I8.deliveries_have_an_endpoint": """
        WITH i AS (
          INSERT INTO integrations (workspace_id, kind, name, config, deleted_at)
          VALUES ('{w}', 'webhook', 'gone', '{{}}', now()) RETURNING id)
        INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body)
        SELECT '{w}', id, gen_random_uuid(), 'job.failed', 'job/x', 1, '{{}}' FROM i
        """,
    "I9.workspace": "UPDATE workers SET workspace_id = '{other}'",
    "I9.network": """
        WITH n AS (INSERT INTO internal_networks (workspace_id, name) VALUES ('{w}', 'n') RETURNING id)
        UPDATE jobs SET network_id = n.id FROM n
        """,
    "I9.shared": "UPDATE workers SET tenancy = 'shared', workspace_id = NULL",
    "I9.restricted_jobs": """
        UPDATE jobs SET workspace_workers_only = true;
        UPDATE workers SET tenancy = 'shared', workspace_id = NULL;
        UPDATE workspaces SET allow_shared = true
        """,
    "I9.projects": """
        WITH p AS (
          INSERT INTO projects (workspace_id, name, deleted_at) VALUES ('{w}', 'gone', now()) RETURNING id
        ), a AS (
          INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
          VALUES ('{w}', '{target}', 'x.test', now(), now()) RETURNING id
        )
        INSERT INTO project_assets (workspace_id, project_id, asset_id) SELECT '{w}', p.id, a.id FROM p, a
        """,
    "I9.tools": "UPDATE tools SET workspace_id = '{other}' WHERE id = 'dnsprobe'",
    "K1.claims_are_cited": """
        INSERT INTO knowledge_publications (id, workspace_id, uri, is_fetched)
          VALUES ('{w}', '{w}', 'a', false);
        INSERT INTO knowledge_slots (id, workspace_id, subject, predicate, product)
          VALUES ('{w}', '{w}', 'A', 'severity', '');
        INSERT INTO knowledge_claims (workspace_id, slot_id, publication_id, node_id, rank, status, stated_at,
                                      lineage, fingerprint, publisher, method, value, title, locator, quote)
          VALUES ('{w}', '{w}', '{w}', '{w}', 'prose', 'active', now(), '', '', '', '', '', '', '', '')""",
    "K2.facts_are_supported": """
        INSERT INTO knowledge_slots (workspace_id, subject, predicate, product, accepted, state, is_pending)
          VALUES ('{w}', 'A', 'severity', '', ARRAY['low'], 'agreed', false)""",
    "K3.fixed_exposures_are_closed": """
        INSERT INTO assets (id, workspace_id, target_id, value, first_seen, last_seen)
          VALUES ('{w}', '{w}', '{target}', 'exposed.lab.test', now(), now());
        INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, verdict,
                                     first_seen, last_seen)
          VALUES ('{w}', '{w}', 'A', 'A', 'low', sha256(''), 'fixed', now(), now())""",
}
WORK_VIOLATIONS = {
    "I10.one_holder": """
        UPDATE work_attempts SET lease_until = now() WHERE item_id = '{done}' AND attempt = 1
        """,
    "I10.leased_while_running": "UPDATE work_attempts SET ended_at = NULL, outcome = NULL",
    "I10.dependencies_are_done": """
        UPDATE work_items SET status = 'runnable', open_deps = 0 WHERE id = '{waiting}'
        """,
    "I10.readiness_is_not_lost": "UPDATE work_items SET open_deps = 2 WHERE id = '{waiting}'",
    "I10.one_end_one_event": """
        UPDATE outbox SET type = 'work_item.cancelled' WHERE type = 'work_item.done'
        """,
    "I10.details_are_in_one_place": "DELETE FROM work_item_archive",
    "I10.work_is_done": """
        UPDATE work_item_edges SET satisfied_at = now();
        UPDATE work_items SET status = 'runnable', open_deps = 0, run_after = now() WHERE id = '{waiting}'
        """,
}
VIOLATIONS |= WORK_VIOLATIONS
ROLES = (
    "w",
    "other",
    "worker",
    "target",
    "run",
    "first",
    "second",
    "failed",
    "skipped",
    "cancelled",
    "done",
    "broken",
    "waiting",
)


@dataclass(frozen=True, slots=True)
class InvariantHarness:
    """A healthy database and stream, with the ids of their rows."""

    conn: Connection
    redis: Redis
    ids: dict[str, UUID]

    async def plant(self, sql: str) -> None:
        """Execute SQL after replacing each `{role}` with its id."""
        await self.conn.execute(on_event_rows(sql.format(**self.ids)))

    async def violations(self, *, at_rest: bool = True, dead_letters: int = 0) -> set[str]:
        """Return the names of the violated invariants."""
        found = await check(self.conn, self.redis, at_rest=at_rest, dead_letters=dead_letters)
        assert all(violation.count >= len(violation.sample) > 0 for violation in found)
        return {violation.name for violation in found}


@pytest_asyncio.fixture
async def healthy(pool: Pool, redis: Redis) -> AsyncIterator[InvariantHarness]:
    async with pool.acquire() as conn:
        healthy = InvariantHarness(conn, redis, {role: uuid4() for role in ROLES})
        await healthy.plant(HEALTHY)
        for sequence in range(1, 14):
            await redis.xadd(names.EVENT_STREAM, {"sequence": f"{sequence:020d}"}, id=f"{sequence}-0")
        for lane in Lane:
            await conn.execute(
                "INSERT INTO lane_checkpoints (lane, last_seq) SELECT $1, max(bus_seq) FROM outbox", lane
            )
            await redis.xgroup_create(names.EVENT_STREAM, lane.value, "0")
            await redis.xreadgroup(lane.value, lane.value, {names.EVENT_STREAM: ">"}, noack=True)
        yield healthy


@pytest.mark.slow
async def test_healthy_database_has_no_violations(healthy: InvariantHarness) -> None:
    assert await check(healthy.conn, healthy.redis, at_rest=True) == []


@pytest.mark.slow
async def test_empty_database_has_no_violations(pool: Pool, redis: Redis) -> None:
    async with pool.acquire() as conn:
        assert await check(conn, redis, at_rest=True) == []


@pytest.mark.parametrize("name", sorted(VIOLATIONS))
@pytest.mark.slow
async def test_violation_is_detected(healthy: InvariantHarness, name: str) -> None:
    await healthy.plant(VIOLATIONS[name])

    assert name in await healthy.violations()


def test_every_invariant_has_a_violation_case() -> None:
    assert {invariant.name for invariant in INVARIANTS} <= VIOLATIONS.keys()


@pytest.mark.slow
async def test_violation_has_a_count_and_a_sample(healthy: InvariantHarness) -> None:
    await healthy.plant("UPDATE bus_state SET published_seq = 0")

    (violation,) = await check(healthy.conn, healthy.redis, at_rest=True)

    assert (violation.name, violation.count, len(violation.sample)) == ("I7.all_published", 13, 5)


@pytest.mark.slow
async def test_run_in_progress_violates_only_at_rest_invariants(healthy: InvariantHarness) -> None:
    await healthy.plant(
        """
        UPDATE job_histories SET status = 'running', closed_at = NULL;
        UPDATE run_steps SET status = 'running', closed_at = NULL WHERE step_id = 'b';
        UPDATE jobs SET status = 'in_progress', completed_at = NULL, dispatch_id = '{target}'
          WHERE id = '{second}';
        UPDATE job_attempts SET ended_at = NULL, outcome = NULL WHERE job_id = '{second}';
        UPDATE outbox SET type = 'job.started' WHERE subject = 'job/{second}' AND type = 'job.completed';
        UPDATE bus_state SET published_seq = 8;
        UPDATE outbox SET bus_seq = NULL WHERE bus_seq > 9;
        """
    )

    assert await healthy.violations(at_rest=False) == set()
    assert {"I5.runs_close", "I7.all_published"} <= await healthy.violations()


@pytest.mark.slow
async def test_blocked_run_counts_as_at_rest(healthy: InvariantHarness) -> None:
    await healthy.plant(
        """UPDATE job_histories SET status = 'running', closed_at = NULL,
             blocked_reasons = '[{{"code": "no_worker", "step_id": "only", "text": "no worker"}}]'"""
    )

    assert await healthy.violations() == set()


@pytest.mark.slow
async def test_terminal_event_of_an_unfinished_job_is_detected(healthy: InvariantHarness) -> None:
    await healthy.plant(
        """
        UPDATE job_histories SET status = 'running', closed_at = NULL;
        UPDATE jobs SET status = 'pending', completed_at = NULL WHERE id = '{failed}'
        """
    )

    assert "I2.one_terminal_event" in await healthy.violations(at_rest=False)


@pytest.mark.slow
async def test_job_older_than_outbox_retention_needs_no_event(healthy: InvariantHarness) -> None:
    await healthy.plant("UPDATE jobs SET completed_at = now() - interval '8 days' WHERE id = '{second}'")
    await healthy.plant("DELETE FROM outbox WHERE subject = 'job/{second}'")

    assert "I2.one_terminal_event" not in await healthy.violations(at_rest=False)


@pytest.mark.slow
async def test_gap_in_the_stream_is_detected(healthy: InvariantHarness) -> None:
    await healthy.redis.xdel(names.EVENT_STREAM, "5-0")

    assert await healthy.violations() == {"I7.stream_is_the_outbox"}


@pytest.mark.slow
async def test_lost_end_of_the_stream_is_detected(healthy: InvariantHarness) -> None:
    await healthy.redis.xdel(names.EVENT_STREAM, "13-0")

    assert await healthy.violations() == {"I7.stream_is_the_outbox"}


@pytest.mark.slow
async def test_entry_from_an_external_writer_is_detected(healthy: InvariantHarness) -> None:
    await healthy.redis.xadd(names.EVENT_STREAM, {"type": "job.created"})
    await healthy.redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"}, noack=True)

    assert await healthy.violations() == {"I7.stream_is_the_outbox"}


@pytest.mark.slow
async def test_unacknowledged_entry_or_missing_group_is_detected(healthy: InvariantHarness) -> None:
    await healthy.redis.xgroup_setid(names.EVENT_STREAM, "audit", "0")
    await healthy.redis.xreadgroup("audit", "audit", {names.EVENT_STREAM: ">"}, count=1)
    assert await healthy.violations() == {"I8.nothing_pending"}

    await healthy.redis.xgroup_destroy(names.EVENT_STREAM, "audit")
    assert await healthy.violations() == {"I8.nothing_pending"}


@pytest.mark.slow
async def test_dead_letters_are_counted(healthy: InvariantHarness) -> None:
    await healthy.redis.xadd(f"{names.DLQ_PREFIX}{healthy.ids['w']}", {"type": "job.created"})

    assert await healthy.violations() == {"I8.dead_letters"}
    assert await healthy.violations(dead_letters=1) == set()


@pytest.mark.core
@pytest.mark.slow
async def test_stream_is_read_in_pages(healthy: InvariantHarness) -> None:
    for sequence in range(14, 2_345):
        await healthy.redis.xadd(names.EVENT_STREAM, {"sequence": str(sequence)})

    assert await healthy.violations() == {"I7.stream_is_the_outbox"}  # It is longer than the outbox.
    (violation,) = await check(healthy.conn, healthy.redis, at_rest=True)
    assert violation.sample == ("the stream ends at 2344, the outbox at 13",)


@pytest.mark.slow
async def test_stream_checks_are_skipped_without_redis(healthy: InvariantHarness) -> None:
    await healthy.redis.delete(names.EVENT_STREAM)

    assert await check(healthy.conn, None, at_rest=True) == []
