"""Tables for security advisories, the facts extracted from them and the services that they affect."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB, TSVECTOR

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

# Created when a workspace first uses the pipeline.
knowledge_settings = table(
    "knowledge_settings",
    workspace_id(),
    nullable("pack", sa.Text),  # YAML; NULL for the built-in pack.
    required("trust_model", sa.Boolean, default="false"),
    nullable("daily_tokens", sa.Integer),  # Lowers the operator's limit.
    required("tokens_used", sa.BigInteger, default="0"),
    nullable("tokens_day", sa.Date),  # The UTC day that `tokens_used` refers to.
    nullable("wiki_grant_id", sa.Uuid, default="uuidv7()"),  # NULL while the wiki is disabled.
    nullable("wiki_item_id", sa.Uuid),  # The latest reconciliation item.
    sa.PrimaryKeyConstraint("workspace_id"),
)

# A file or URL that documents come from.
knowledge_publications = table(
    "knowledge_publications",
    uuid_pk(),
    workspace_id(),
    required("uri", sa.Text),
    required("is_fetched", sa.Boolean),
    nullable("publisher", sa.Text),
    required("rank", sa.Text, default="'vendor'"),  # The highest rank that its claims may have.
    nullable("mode", sa.Text),  # Overrides the pack's mode.
    nullable("doc_id", sa.Uuid),  # The latest document, whether or not it could be ingested.
    required("submitted_at", Timestamp, default=NOW),  # Earlier failures no longer affect its status.
    unique("workspace_id", "id"),
    unique("workspace_id", "uri"),
)

# One version of a publication's content.
knowledge_docs = table(
    "knowledge_docs",
    uuid_pk(),
    workspace_id(),
    required("publication_id", sa.Uuid),
    required("sha256", sa.LargeBinary),
    required("content", sa.LargeBinary),
    required("generation", sa.Integer, default="0"),  # Increased whenever processing starts over.
    nullable("format", sa.Text),
    nullable("mode", sa.Text),
    nullable("title", sa.Text),
    nullable("lineage", sa.Text),  # The record ID, or else the publication ID. Versions replace each other.
    nullable("modified_at", Timestamp),  # According to the publisher.
    nullable("revision_id", sa.Uuid),  # The active revision.
    required("is_current", sa.Boolean, default="false"),
    required("is_withdrawn", sa.Boolean, default="false"),
    nullable("publisher", sa.Text),  # The publication's publisher and rank when it became current.
    nullable("rank", sa.Text),
    nullable("outcome", sa.Text),
    nullable("reason", sa.Text),
    required("warnings", ARRAY(sa.Text), default="'{}'"),
    required("confirmed_at", Timestamp, default=NOW),  # When this content was last uploaded or fetched.
    unique("workspace_id", "id"),
    unique("workspace_id", "sha256", "publication_id"),
    tenant_fk("publication_id", "knowledge_publications", ondelete="CASCADE"),
    index("knowledge_docs_publication", "workspace_id, publication_id"),
    index("knowledge_docs_current", "workspace_id, lineage", where="is_current", unique=True),
)

# An immutable rendering of a document. Its text is in its nodes.
knowledge_revisions = table(
    "knowledge_revisions",
    uuid_pk(),
    workspace_id(),
    required("doc_id", sa.Uuid),
    required("renderer_version", sa.Integer),
    unique("workspace_id", "id"),
    unique("workspace_id", "doc_id", "renderer_version"),
    tenant_fk("doc_id", "knowledge_docs", ondelete="CASCADE"),
)

# A section of a revision; see `runlane.knowledge.model.Node`.
knowledge_nodes = table(
    "knowledge_nodes",
    uuid_pk(),
    workspace_id(),
    required("revision_id", sa.Uuid),
    required("ordinal", sa.Integer),
    nullable("parent", sa.Integer),
    nullable("page", sa.Integer),
    required("headings", ARRAY(sa.Text)),
    required("text", sa.Text),
    nullable("data", sa.Text),
    required("terms", TSVECTOR),  # Not indexed: row security keeps `@@` from using an index.
    unique("workspace_id", "revision_id", "ordinal"),
    tenant_fk("revision_id", "knowledge_revisions", ondelete="CASCADE"),
)

# Intermediate results: plans, bundles, patches, resolutions, change events and reprocess jobs.
knowledge_artifacts = table(
    "knowledge_artifacts",
    uuid_pk(),
    workspace_id(),
    required("type", sa.Text),
    required("key", sa.Text),
    required("status", sa.Text, default="'staged'"),
    required("body", JSONB),
    nullable("doc_id", sa.Uuid),
    nullable("plan_id", sa.Uuid),
    nullable("node_id", sa.Uuid),
    created_at(),
    unique("workspace_id", "type", "key"),
    tenant_fk("doc_id", "knowledge_docs", ondelete="CASCADE"),
    index("knowledge_artifacts_doc", "workspace_id, doc_id, plan_id"),
)

# Something that claims are about, such as a CVE.
knowledge_subjects = table(
    "knowledge_subjects",
    workspace_id(),
    required("subject", sa.Text),
    required("title", sa.Text),
    required("needs_article", sa.Boolean),
    sa.PrimaryKeyConstraint("workspace_id", "subject"),
    index("knowledge_subjects_changed", "workspace_id, subject", where="needs_article"),
)

# An alternative name of a subject or product. A target is never itself an alternative name.
knowledge_names = table(
    "knowledge_names",
    workspace_id(),
    required("type", sa.Text),
    required("name", sa.Text),
    required("target", sa.Text),
    sa.PrimaryKeyConstraint("workspace_id", "type", "name"),
    index("knowledge_names_target", "workspace_id, type, target"),
)

# The reconciled value of one predicate of a subject.
knowledge_slots = table(
    "knowledge_slots",
    uuid_pk(),
    workspace_id(),
    required("subject", sa.Text),
    required("predicate", sa.Text),
    required("product", sa.Text),  # Empty unless the predicate is per product.
    required("accepted", ARRAY(sa.Text), default="'{}'"),
    required("dissent", ARRAY(sa.Text), default="'{}'"),
    required("state", sa.Text, default="'empty'"),
    nullable("reason", sa.Text),
    nullable("pin", sa.Text),
    nullable("input_hash", sa.Text),  # Of the claims, pin and settings that the value was computed from.
    required("is_pending", sa.Boolean, default="true"),  # Its inputs have changed since then.
    required("staleness", sa.Double, default="0"),
    required("is_stale", sa.Boolean, default="false"),
    unique("workspace_id", "id"),
    unique("workspace_id", "subject", "predicate", "product"),
)

# A publisher's statement about a slot. It keeps its identity across versions of the document.
knowledge_claims = table(
    "knowledge_claims",
    uuid_pk(),
    workspace_id(),
    required("slot_id", sa.Uuid),
    required("publication_id", sa.Uuid),
    nullable("doc_id", sa.Uuid),
    required("lineage", sa.Text),
    required("fingerprint", sa.Text),  # Hash of the lineage, publisher, method and value.
    required("publisher", sa.Text),
    required("rank", sa.Text),
    required("method", sa.Text),
    required("value", sa.Text),
    required("title", sa.Text),
    required("node_id", sa.Uuid),
    required("locator", sa.Text),
    required("quote", sa.Text),
    required("status", sa.Text),
    required("is_dissent", sa.Boolean, default="false"),
    required("stated_at", Timestamp),  # The document's modification time, or else when it was first read.
    nullable("superseded_at", Timestamp),
    unique("workspace_id", "slot_id", "fingerprint"),
    tenant_fk("slot_id", "knowledge_slots", ondelete="CASCADE"),
    tenant_fk("publication_id", "knowledge_publications", ondelete="CASCADE"),
    tenant_fk("doc_id", "knowledge_docs", ondelete="SET NULL"),
    index("knowledge_claims_lineage", "workspace_id, lineage"),
    index("knowledge_claims_publication", "workspace_id, publication_id"),
    index("knowledge_claims_doc", "workspace_id, doc_id"),
)

# One revision of a subject's wiki article.
knowledge_articles = table(
    "knowledge_articles",
    workspace_id(),
    required("subject", sa.Text),
    required("revision", sa.Integer),
    required("markdown", sa.Text),
    created_at(),
    sa.PrimaryKeyConstraint("workspace_id", "subject", "revision"),
)

# The result of matching a service with advisories. Its exposures are rows of `vulnerabilities`.
service_coverage = table(
    "service_coverage",
    workspace_id(),
    required("service_id", sa.Uuid),
    required("products", JSONB),  # See `runlane.knowledge.exposures.coverage.ProductCoverage`.
    required("digest", sa.Text),  # Of what was last written, so that an unchanged service is skipped.
    sa.PrimaryKeyConstraint("workspace_id", "service_id"),
    tenant_fk("service_id", "asset_services", ondelete="CASCADE"),
)

# A host whose services must be matched again. Triggers add most rows, so a column that matching reads
# must be in them, or its changes are noticed only at night.
pending_matches = table(
    "pending_matches",
    uuid_pk(),
    workspace_id(),
    required("asset_id", sa.Uuid),
    required("is_urgent", sa.Boolean),
    required("due_at", Timestamp, default=NOW),
    index("pending_matches_asset", "asset_id"),
    index("pending_matches_urgent", "workspace_id, due_at", where="is_urgent"),
)

# A public feed that an operator has loaded. All workspaces share this table and the next two.
feeds = table(
    "feeds",
    required("name", sa.Text),
    required("uri", sa.Text),  # A URL or a path.
    required("is_scheduled", sa.Boolean),
    required("is_replacement", sa.Boolean),  # The next load discards all earlier records.
    required("status", sa.Text),
    nullable("item_id", sa.Uuid),  # The only work item that may write to the feed.
    nullable("error", sa.Text),
    required("requested_at", Timestamp, default=NOW),
    nullable("synced_at", Timestamp),
    nullable("baseline_at", Timestamp),  # The last download that was not a delta.
    nullable("published_at", Timestamp),  # Of the newest record.
    required("records", sa.Integer, default="0"),
    required("active_serial", sa.BigInteger, default="0"),  # Later records are staged, and not matched yet.
    nullable("digest", sa.Text),  # Of the files of the latest load, which the next columns describe.
    required("position", sa.Integer, default="0"),  # Entries that have been read.
    required("skipped", sa.Integer, default="0"),
    nullable("warning", sa.Text),  # Why the first entry was skipped.
    sa.PrimaryKeyConstraint("name"),
)

# One feed's record about a subject; see `runlane.knowledge.feeds.model.Record`.
advisories = table(
    "advisories",
    required("feed", sa.Text),
    required("serial", sa.BigInteger),
    required("key", sa.Text),
    required("subject", sa.Text),
    required("modified_at", Timestamp),
    required("title", sa.Text),
    nullable("severity", sa.Text),
    nullable("cvss_vector", sa.Text),
    required("is_exploited", sa.Boolean),
    nullable("epss_score", sa.Double),
    required("is_rejected", sa.Boolean),
    nullable("fingerprint", sa.Text),
    sa.PrimaryKeyConstraint("feed", "serial"),
    index("advisories_subject", "subject"),
)

# See `runlane.knowledge.feeds.model.Range`. It has no foreign key, which would be checked row by row.
advisory_ranges = table(
    "advisory_ranges",
    required("feed", sa.Text),
    required("serial", sa.BigInteger),
    required("vendor", sa.Text),
    required("product", sa.Text),
    required("publisher", sa.Text),
    required("status", sa.Text),
    required("versions", sa.Text),
    required("fixes", sa.Text),
    required("platforms", sa.Text),
    required("release", sa.Text),
    required("edition", sa.Text),
    index("advisory_ranges_record", "feed, serial"),
    index("advisory_ranges_product", "product"),
)
