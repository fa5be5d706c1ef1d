"""Let queue workers say for which kinds they have no free slot. Workers of 0.3.0 leave the column null."""

from migrations.sql import execute

revision = "full_slots"
down_revision = "worker_credentials"


def upgrade() -> None:
    execute("""
ALTER TABLE work_kinds ADD COLUMN full_slots text;
GRANT UPDATE (full_slots) ON work_kinds TO runlane_worker;
""")
