"""Tables for policies: pauses, rate limits, exclusions, blackout windows and intended exposure."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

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
    required("level", sa.Text),
    workspace_id(optional=True),
    nullable("run_id", sa.Uuid),
    nullable("toolset", sa.Text),
    required("scope", JSONB, default="'{}'"),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    nullable("resumed_at", Timestamp),
    nullable("resumed_by", sa.Text),
    nullable("inherited_from", sa.Uuid),  # For a child, the pause of its ancestor, with which this one ends.
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    index("pauses_active", "workspace_id, run_id, toolset", where="resumed_at IS NULL"),
)

# A per-second rate limit that the hosts of a scope share, or (no workspace) one for every target.
rates = table(
    "rates",
    uuid_pk(),
    workspace_id(optional=True),
    required("scope", JSONB, default="'{}'"),
    nullable("network_id", sa.Uuid),
    required("per_second", sa.Integer),
    nullable("created_by", sa.Text),
    created_at(),
    index("rates_workspace", "workspace_id"),
    tenant_fk("network_id", "internal_networks"),
)

# The rate granted to a job attempt, counted while the attempt is in progress.
rate_shares = table(
    "rate_shares",
    required("job_id", sa.Uuid),
    required("attempt", sa.Integer),
    workspace_id(),
    required("per_second", sa.Integer),
    sa.PrimaryKeyConstraint("job_id", "attempt"),
    index("rate_shares_workspace", "workspace_id"),
)

# A step waiting for a share of the rate limit with the ID, target or workspace in `key`.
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

# The hosts of a scope, or one of their ports, that a workspace or the platform never scans.
exclusions = table(
    "exclusions",
    uuid_pk(),
    workspace_id(optional=True),
    required("scope", JSONB, default="'{}'"),
    nullable("network_id", sa.Uuid),
    nullable("port", sa.Integer),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    index("exclusions_workspace", "workspace_id"),
    tenant_fk("network_id", "internal_networks"),
)

# A one-off or weekly period without scans.
blackout_windows = table(
    "blackout_windows",
    uuid_pk(),
    workspace_id(),
    required("scope", JSONB, default="'{}'"),
    nullable("network_id", sa.Uuid),
    nullable("starts_at", Timestamp),
    nullable("ends_at", Timestamp),
    nullable("weekdays", ARRAY(sa.SmallInteger)),
    nullable("begins", sa.Time),
    nullable("ends", sa.Time),
    nullable("time_zone", sa.Text),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    tenant_fk("network_id", "internal_networks"),
)

# The intended exposure of the hosts of a scope.
declarations = table(
    "declarations",
    uuid_pk(),
    workspace_id(),
    required("scope", JSONB, default="'{}'"),
    nullable("network_id", sa.Uuid),
    nullable("ports", sa.Text),
    required("requires_login", sa.Boolean),
    required("public_paths", ARRAY(sa.Text)),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    index("declarations_workspace", "workspace_id"),
    tenant_fk("network_id", "internal_networks"),
)

# What a person has said about one port of one host.
port_decisions = table(
    "port_decisions",
    uuid_pk(),
    workspace_id(),
    nullable("network_id", sa.Uuid),
    required("host", sa.Text),
    required("port", sa.Integer),
    required("decision", sa.Text),
    unique("workspace_id", "host", "network_id", "port", nulls_equal=True),
    tenant_fk("network_id", "internal_networks", ondelete="CASCADE"),
)
