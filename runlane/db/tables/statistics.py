"""Tables for daily statistics and inventory summaries."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import INET

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    index,
    nullable,
    required,
    table,
    tenant_fk,
    uuid_pk,
    workspace_id,
)

# The value of one metric on one day.
daily_statistics = table(
    "daily_statistics",
    workspace_id(),
    required("metric", sa.Text),
    required("day", sa.Date),
    required("value", sa.BigInteger),
    sa.PrimaryKeyConstraint("workspace_id", "metric", "day"),
    index("daily_statistics_day", "day"),
)

# Cached inventory counts of a target.
target_summaries = table(
    "target_summaries",
    required("workspace_id", sa.Uuid),
    required("target_id", sa.Uuid),
    required("assets", sa.BigInteger, default="0"),
    required("ports", sa.BigInteger, default="0"),
    required("services", sa.BigInteger, default="0"),
    required("own_ports", sa.BigInteger, default="0"),
    required("own_services", sa.BigInteger, default="0"),
    required("findings_info", sa.BigInteger, default="0"),
    required("findings_low", sa.BigInteger, default="0"),
    required("findings_medium", sa.BigInteger, default="0"),
    required("findings_high", sa.BigInteger, default="0"),
    required("findings_critical", sa.BigInteger, default="0"),
    nullable("last_run_id", sa.Uuid),  # The newest run on the target.
    nullable("last_run_at", Timestamp),
    nullable("scanned_at", Timestamp),  # When a run on the target last completed.
    nullable("stale_since", Timestamp, default=NOW),  # NULL if the counts are current.
    required("invalidations", sa.BigInteger, default="0"),
    nullable("refreshed_at", Timestamp),
    sa.PrimaryKeyConstraint("workspace_id", "target_id"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
    index("target_summaries_stale", "stale_since", where="stale_since IS NOT NULL"),
)

# A run not yet applied to the summaries of all its targets.
pending_summary_runs = table(
    "pending_summary_runs",
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("after_id", sa.Uuid, default="'00000000-0000-0000-0000-000000000000'"),  # Last processed target.
    required("due_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("workspace_id", "run_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    index("pending_summary_runs_due", "due_at"),
)

# Whether a host was checked, and the text that a search can find on it. No key refers to the host, so that a
# refresh locks nothing that a merge or deletion needs.
host_summaries = table(
    "host_summaries",
    required("asset_id", sa.Uuid),
    workspace_id(),
    required("target_id", sa.Uuid),
    required("is_live", sa.Boolean),  # Neither gone, nor an address that never had a service.
    required("check_state", sa.Text),
    nullable("tried_at", Timestamp),
    nullable("path", sa.Text(collation="C")),
    required("host_text", sa.Text),  # These three are in lower case.
    required("service_text", sa.Text),
    required("finding_text", sa.Text),
    sa.PrimaryKeyConstraint("asset_id"),
    index(
        "host_summaries_by_state",
        "workspace_id, check_state, path",
        include="asset_id, target_id, is_live, tried_at",
    ),
)

# A host whose summary is out of date, as are those of the hosts that share this address and port.
pending_summary_hosts = table(
    "pending_summary_hosts",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    nullable("address", INET),
    nullable("port", sa.Integer),
    index("pending_summary_hosts_asset", "workspace_id, asset_id"),
)
