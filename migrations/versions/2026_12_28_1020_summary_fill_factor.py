"""Leave room in the pages of `target_summaries`, so that updating a target's latest run writes no index entry.

Every run updates the summaries of all its targets twice. Existing pages keep their rows until those move.
"""

from migrations.sql import execute

revision = "1020_summary_fill_factor"
down_revision = "1010_outbox_templates"


def upgrade() -> None:
    execute("ALTER TABLE target_summaries SET (fillfactor = 45)")
