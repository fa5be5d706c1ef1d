"""Index pending triggers by time, so that finding the oldest reads one entry."""

from migrations.sql import execute

revision = "0920_first_gathered"
down_revision = "0919_work_predicates"

SQL = """
DROP INDEX gathered_targets_of;
CREATE INDEX gathered_targets_of ON gathered_targets (definition_id, hops, gathered_at);
"""


def upgrade() -> None:
    execute(SQL)
