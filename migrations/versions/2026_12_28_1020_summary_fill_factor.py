"""Leave room in the pages of `target_summaries`, so that more of its updates write no index entry.

Every run updates the summaries of all its targets twice. The table is not rewritten: full pages gain space
as updated rows move out.
"""

from migrations.sql import execute

revision = "1020_summary_fill_factor"
down_revision = "1010_outbox_templates"


def upgrade() -> None:
    execute("ALTER TABLE target_summaries SET (fillfactor = 45)")
