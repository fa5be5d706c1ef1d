"""Tables for workspaces, members, API keys and secrets."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, CIDR, JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A tenant.
workspaces = table(
    "workspaces",
    uuid_pk(),
    required("name", sa.Text),
    required("allow_shared", sa.Boolean, default="false"),  # Whether shared scan workers may run its jobs.
    required("allowed_networks", ARRAY(CIDR), default="'{}'"),  # Non-public networks that targets may be in.
    required("authorities", sa.Text, default="''"),  # PEM certificates of the authorities that scans trust.
    required("max_open_runs", sa.Integer, default="100"),  # Counts only scans.
    required("max_open_workflows", sa.Integer, default="10000"),
    required("shared_slot_share", sa.REAL, default="0.5"),
    required("requires_second_factor", sa.Boolean, default="false"),
    created_at(),
    nullable("deleted_at", Timestamp),  # The row stays, because events and the audit log refer to it.
    nullable("purged_at", Timestamp),  # When a sweep last finished removing its data.
)

# A named set of permissions for members.
permission_groups = table(
    "permission_groups",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    required("permissions", ARRAY(sa.Text), default="'{}'"),
    created_at(),
    unique("workspace_id", "id"),
    unique("workspace_id", "name"),
)

# A user who belongs to a workspace.
members = table(
    "members",
    uuid_pk(),
    workspace_id(),
    required("subject", sa.Text),
    nullable("permission_group_id", sa.Uuid),
    created_at(),
    nullable("removed_at", Timestamp),
    nullable("invitation_expires_at", Timestamp),  # Set until the invitee first signs in.
    required(
        "issuers", ARRAY(sa.Uuid), default="'{}'"
    ),  # Of the invitation. See runlane/workspaces/issuers.py.
    nullable("signed_in_at", Timestamp),
    nullable("oidc_issuer", sa.Text),
    nullable("oidc_subject", sa.Text),  # The provider's account, bound at the first single sign-on.
    required("min_severity", sa.Text, default="'info'"),  # Notification preferences.
    required("muted_types", ARRAY(sa.Text), default="'{}'"),
    nullable("project_ids", ARRAY(sa.Uuid)),  # The projects that they are limited to.
    unique("workspace_id", "id"),
    unique("workspace_id", "subject"),
    tenant_fk("permission_group_id", "permission_groups", ondelete="SET NULL"),
)

# A member's sign-in to the console.
sessions = table(
    "sessions",
    uuid_pk(),
    workspace_id(),
    required("member_id", sa.Uuid),
    required("digest", sa.LargeBinary),  # HMAC-SHA256 of the cookie's token.
    created_at(),
    required("issuers", ARRAY(sa.Uuid), default="'{}'"),
    required("active_at", Timestamp, default=NOW),  # The last request, not counting live updates.
    required("used_password", sa.Boolean, default="false"),
    nullable("code_verified_at", Timestamp),  # When a code last confirmed an action.
    required("failures", sa.Integer, default="0"),  # Consecutive wrong passwords when confirming actions.
    nullable("blocked_until", Timestamp),
    required("expires_at", Timestamp),
    nullable("max_permissions", ARRAY(sa.Text)),  # What the link's creator may grant. NULL for no limit.
    unique("digest"),
    tenant_fk("member_id", "members", ondelete="CASCADE"),
    index("sessions_by_member", "workspace_id, member_id"),
)

# A one-time sign-in link, deleted when it is used.
sign_in_links = table(
    "sign_in_links",
    uuid_pk(),
    workspace_id(),
    required("member_id", sa.Uuid),
    required("digest", sa.LargeBinary),
    required("issuers", ARRAY(sa.Uuid), default="'{}'"),
    required("expires_at", Timestamp),
    nullable("max_permissions", ARRAY(sa.Text)),  # What the link's creator may grant. NULL for no limit.
    unique("digest"),
    tenant_fk("member_id", "members", ondelete="CASCADE"),
    index("sign_in_links_by_member", "workspace_id, member_id"),
)

# A member's password. The API role cannot read the hash.
passwords = table(
    "passwords",
    uuid_pk(),
    workspace_id(),
    required("member_id", sa.Uuid),
    required("hash", sa.Text),
    required("issuers", ARRAY(sa.Uuid), default="'{}'"),  # With max_permissions, from the link that set it.
    nullable("max_permissions", ARRAY(sa.Text)),
    required("failures", sa.Integer, default="0"),  # Consecutive failed attempts.
    nullable("blocked_until", Timestamp),
    unique("workspace_id", "member_id"),
    tenant_fk("member_id", "members", ondelete="CASCADE"),
)

# A member's authenticator app and recovery codes. The API role cannot read the ciphertext.
second_factors = table(
    "second_factors",
    uuid_pk(),
    workspace_id(),
    required("member_id", sa.Uuid),
    required("key_id", sa.Text),  # With nonce and ciphertext, the encrypted TOTP key.
    required("nonce", sa.LargeBinary),
    required("ciphertext", sa.LargeBinary),
    required("totp_step", sa.BigInteger),  # Of the last accepted code, to prevent its reuse.
    required("recovery_digests", ARRAY(sa.LargeBinary), default="'{}'"),  # SHA-256 of each unused code.
    required("failures", sa.Integer, default="0"),  # Consecutive failed attempts.
    nullable("blocked_until", Timestamp),
    unique("workspace_id", "member_id"),
    tenant_fk("member_id", "members", ondelete="CASCADE"),
)

# An API key of a workspace or of the platform.
api_keys = table(
    "api_keys",
    uuid_pk(),
    workspace_id(optional=True),  # NULL for platform keys.
    nullable("network_id", sa.Uuid),  # Workers enrolled with this key are bound to this network.
    required("name", sa.Text),
    required("prefix", sa.Text),
    required("digest", sa.LargeBinary),  # HMAC-SHA256 of the key, using the configured pepper.
    required("permissions", ARRAY(sa.Text), default="'{}'"),
    created_at(),
    nullable("expires_at", Timestamp),
    nullable("revoked_at", Timestamp),
    nullable("last_used_at", Timestamp),
    required("issuers", ARRAY(sa.Uuid), default="'{}'"),
    required("is_single_use", sa.Boolean, default="false"),
    nullable("holder", sa.Text),  # The member who issued it, unless it is marked as a service's key.
    unique("prefix"),
    unique("workspace_id", "id"),
    tenant_fk("network_id", "internal_networks"),
)

# An encrypted value that tool options can refer to.
secrets = table(
    "secrets",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    required("key_id", sa.Text),
    required("nonce", sa.LargeBinary),
    required("ciphertext", sa.LargeBinary),
    created_at(),
    nullable("rotated_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "name"),
)

secret_bindings = table(
    "secret_bindings",
    workspace_id(),
    required("secret", sa.Text),  # Its name.
    required("destination", sa.Text),
    sa.PrimaryKeyConstraint("workspace_id", "secret", "destination"),
)

# The stored response to a request with an Idempotency-Key header.
idempotency_keys = table(
    "idempotency_keys",
    workspace_id(),
    required("route", sa.Text),
    required("key", sa.Text),
    required("body_sha256", sa.LargeBinary),
    required("status", sa.Integer),
    required("response", JSONB),
    created_at(),
    sa.PrimaryKeyConstraint("workspace_id", "route", "key"),
)
