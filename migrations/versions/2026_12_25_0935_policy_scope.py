"""Give the new scope `policies:write` to the administrators who held its permissions through `runs:write`.

Other keys and groups lose those permissions, which is the purpose of the scope. `*` includes it already.
"""

from migrations.sql import execute

revision = "0935_policy_scope"
down_revision = "0934_scan_start_events"

# Forced row-level security would hide every row from the owner role.
GRANT = """
ALTER TABLE {table} NO FORCE ROW LEVEL SECURITY;
UPDATE {table} SET {column} = ARRAY(SELECT DISTINCT unnest({column} || ARRAY['policies:write']) ORDER BY 1)
WHERE {column} @> ARRAY['runs:write', 'workspace:admin'];
ALTER TABLE {table} FORCE ROW LEVEL SECURITY;
"""


def upgrade() -> None:
    execute(GRANT.format(table="api_keys", column="scopes"))
    execute(GRANT.format(table="permission_groups", column="scopes"))
    # A link or session ends when its member has a scope beyond these.
    execute(GRANT.format(table="sign_in_links", column="max_scopes"))
    execute(GRANT.format(table="sessions", column="max_scopes"))
