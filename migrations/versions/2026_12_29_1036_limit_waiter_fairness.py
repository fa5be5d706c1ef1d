"""Record each limit waiter's workspace, so that priorities are compared only within it."""

from migrations.sql import execute

revision = "1036_limit_waiter_fairness"
down_revision = "1035_attempt_reset"

SQL = """
DELETE FROM limit_waiters;
ALTER TABLE limit_waiters ADD COLUMN fairness_key uuid NOT NULL;
"""


def upgrade() -> None:
    execute(SQL)
