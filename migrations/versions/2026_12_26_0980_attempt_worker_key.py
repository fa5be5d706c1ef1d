"""Drop the foreign key from attempts to workers.

A claim has already joined its worker, and workers are only deleted together with their workspace. The key
cost each claimed job a query and a lock on the worker's row.
"""

from migrations.sql import execute

revision = "0980_attempt_worker_key"
down_revision = "0970_work_counts"

SQL = """
ALTER TABLE job_attempts DROP CONSTRAINT job_attempts_worker_id_fkey;
"""


def upgrade() -> None:
    execute(SQL)
