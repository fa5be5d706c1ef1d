"""Tables for restrictions on scanning: pauses, rate limits, exclusions and blackout windows."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    required,
    step_fk,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A pause of a run, toolset, workspace or the platform.
pauses = table(
    "pauses",
    uuid_pk(),
    required("scope", sa.Text),
    workspace_id(optional=True),
    nullable("run_id", sa.Uuid),
    nullable("toolset", sa.Text),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    nullable("resumed_at", Timestamp),
    nullable("resumed_by", sa.Text),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    index(
        "pauses_active",
        "workspace_id, run_id, toolset",
        where="resumed_at IS NULL",
        unique=True,
        nulls_equal=True,
    ),
)

# A per-second rate limit for a target, network or workspace, or (no workspace) for every target.
rates = table(
    "rates",
    uuid_pk(),
    workspace_id(optional=True),
    nullable("network_id", sa.Uuid),
    nullable("target_id", sa.Uuid),
    required("per_second", sa.Integer),
    nullable("created_by", sa.Text),
    created_at(),
    unique("workspace_id", "network_id", "target_id", nulls_equal=True),
    tenant_fk("network_id", "internal_networks"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
)

# The rate granted to a job attempt, counted while the attempt is in progress.
rate_shares = table(
    "rate_shares",
    required("job_id", sa.Uuid),
    required("attempt", sa.Integer),
    workspace_id(),
    nullable("target_id", sa.Uuid),
    nullable("network_id", sa.Uuid),
    required("per_second", sa.Integer),
    sa.PrimaryKeyConstraint("job_id", "attempt"),
    index("rate_shares_workspace", "workspace_id"),
)

# A step waiting for a share of the rate limit of the target, network or workspace in `key`.
rate_waiters = table(
    "rate_waiters",
    workspace_id(),
    required("run_id", sa.Uuid),
    required("step_id", sa.Text),
    required("key", sa.Uuid),
    # Shares granted to other steps while this one waited.
    required("times_bypassed", sa.Integer, default="0"),
    required("since", Timestamp, default=NOW),
    required("checked_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("workspace_id", "run_id", "step_id", "key"),
    step_fk("step_id"),
)

# A rule against scanning, for the platform, a workspace, a target or a network.
exclusions = table(
    "exclusions",
    uuid_pk(),
    workspace_id(optional=True),
    nullable("target_id", sa.Uuid),
    nullable("network_id", sa.Uuid),
    required("kind", sa.Text),
    required("value", sa.Text),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    unique("workspace_id", "target_id", "network_id", "kind", "value", nulls_equal=True),
    tenant_fk("network_id", "internal_networks"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
)

# A one-off or weekly period without scans.
blackout_windows = table(
    "blackout_windows",
    uuid_pk(),
    workspace_id(),
    nullable("target_id", sa.Uuid),
    nullable("tag", sa.Text),
    nullable("network_id", sa.Uuid),
    required("policy", sa.Text, default="'finish'"),  # Whether running jobs finish or are requeued.
    nullable("starts_at", Timestamp),
    nullable("ends_at", Timestamp),
    nullable("weekdays", ARRAY(sa.SmallInteger)),
    nullable("begins", sa.Time),
    nullable("ends", sa.Time),
    nullable("time_zone", sa.Text),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
    tenant_fk("network_id", "internal_networks"),
)
