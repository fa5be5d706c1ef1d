"""Leave enough free space on the pages of `jobs` and `job_attempts` for HOT updates.

A claim writes the third version of a job, often before the first can be pruned. An attempt triples in size
when it is staged and finalized. About a third of these updates used to move the row and write index entries.
"""

from migrations.sql import execute

revision = "0961_attempt_fill_factor"
down_revision = "0960_merge_statistics"

SQL = """
ALTER TABLE jobs SET (fillfactor = 30);
ALTER TABLE job_attempts SET (fillfactor = 15);
"""


def upgrade() -> None:
    execute(SQL)
