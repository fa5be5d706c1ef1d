"""Leave enough room on a page of `job_attempts` for both updates of each attempt to be HOT.

An attempt triples in size when it is staged and finalized. A third of them used to move to another page, which
wrote index entries and took more space than the lower fill factor does.
"""

from migrations.sql import execute

revision = "0961_attempt_fill_factor"
down_revision = "0960_merge_statistics"

SQL = """
ALTER TABLE job_attempts SET (fillfactor = 15);
"""


def upgrade() -> None:
    execute(SQL)
