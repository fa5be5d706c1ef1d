"""Record the member for whom an API key acts, and which applications have no declared name."""

import logging

from alembic import op

from migrations.sql import execute

revision = "key_holders"
down_revision = "stopping_attempts"

KEYS = """
ALTER TABLE api_keys ADD COLUMN holder text;
COMMENT ON COLUMN api_keys.holder IS 'The member who issued it, unless it is marked as a service''s key.';
UPDATE api_keys k SET holder = m.subject FROM members m
WHERE (m.workspace_id, m.id) = (k.workspace_id, k.issuers[1]);
GRANT SELECT (max_permissions) ON passwords TO runlane_api;
"""

AFFECTED_KEYS = """
SELECT w.name, k.name, string_agg(DISTINCT same.holder, ', ')
FROM api_keys k JOIN workspaces w ON w.id = k.workspace_id AND w.deleted_at IS NULL
JOIN api_keys same ON (same.workspace_id, same.name) = (k.workspace_id, k.name) AND same.holder IS NOT NULL
WHERE k.revoked_at IS NULL AND (k.expires_at > clock_timestamp()) IS NOT FALSE
  AND k.permissions <> '{worker:join}'
GROUP BY 1, 2 ORDER BY 1, 2
"""

# Such a name is the directory's, followed by a digest of its path.
APPLICATIONS = """
UPDATE workflow_definitions SET declaration = declaration || '{"is_unnamed": true}'
WHERE declaration ->> 'application' ~ '-[0-9a-f]{8}$'
"""


def upgrade() -> None:
    execute(KEYS)
    execute(APPLICATIONS)
    for workspace, name, holders in op.get_bind().exec_driver_sql(AFFECTED_KEYS):
        logging.getLogger(__name__).warning(
            "In the workspace %s, the API key '%s' now counts as %s for prevent_self_approval. If a service "
            "uses it, run `runlane admin workspace update WORKSPACE --service-key NAME`.",
            workspace,
            name,
            holders,
        )
