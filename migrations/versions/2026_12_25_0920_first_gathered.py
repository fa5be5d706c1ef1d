"""The first target that was gathered for a definition is the first entry of an index, however many follow."""

from migrations.sql import execute

revision = "0920_first_gathered"
down_revision = "0919_work_predicates"

SQL = """
DROP INDEX gathered_targets_of;
CREATE INDEX gathered_targets_of ON gathered_targets (definition_id, hops, gathered_at);
"""


def upgrade() -> None:
    """Adds the time to the index; it serves every statement that it has served."""
    execute(SQL)
