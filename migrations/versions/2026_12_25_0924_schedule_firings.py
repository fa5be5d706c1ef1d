"""Update existing schedules after the workflow type `ScheduleFire` was renamed to `ScheduleFiring`.

Temporal stores the type in each schedule, and no worker runs the old one. A firing that is buffered in such a
workflow can never start, and would prevent later firings from being buffered.
"""

from migrations.sql import execute_across_tenants

revision = "0924_schedule_firings"
down_revision = "0923_per_tool_toolsets"

SQL = """
INSERT INTO commands (workspace_id, kind, workflow_id)
SELECT workspace_id, 'schedule', 'schedule/' || id FROM schedules WHERE deleted_at IS NULL;

UPDATE schedule_firings SET outcome = 'skipped', reason = 'interrupted by an upgrade' WHERE outcome = 'buffered';

UPDATE idempotency_keys
SET response = jsonb_set(response - 'next_fires', '{next_firings}', response -> 'next_fires')
WHERE response ? 'next_fires';
"""


def upgrade() -> None:
    """Resend schedules to Temporal, skip buffered firings and rename a field of stored responses."""
    execute_across_tenants(SQL, "commands", "schedules", "schedule_firings", "idempotency_keys")
