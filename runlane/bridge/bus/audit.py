"""Audit events for operator actions, written in the same transaction as the action."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any, Final
from uuid import UUID, uuid4

from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Actor, Envelope, Leaf, envelope
from runlane.bridge.events.sizes import truncate_payload
from runlane.core import names
from runlane.core.errors import Defect
from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.project_limits import whole_workspace
from runlane.db.tables import workspaces


class AuditAction(StrEnum):
    """The kinds of operator action that the audit log records, such as cancelling a run."""

    RUN_CANCEL = "run.cancel"
    RUN_GIVE_UP = "run.give_up"
    RUN_RERUN = "run.rerun"
    RUN_RESUME = "run.resume"
    RUNS_BULK = "runs.bulk"
    RUNS_BULK_ABORT = "runs.bulk.abort"
    STEP_APPROVE = "step.approve"
    STEP_CANCEL = "step.cancel"
    STEP_REFUSE = "step.refuse"
    STEP_RETRY = "step.retry"
    STEP_SEND = "step.send"
    STEP_SETTLE = "step.settle"
    CONNECTOR = "connector.add"
    CONNECTOR_DISABLE = "connector.disable"
    CONNECTOR_ENABLE = "connector.enable"
    DEFINITION = "definition.save"
    DEFINITION_CREATE = "definition.create"
    DEFINITION_DELETE = "definition.delete"
    EVENTS_DISCARD = "events.discard"
    CREDENTIAL_CREATE = "credential.create"
    CREDENTIAL_REVOKE = "credential.revoke"
    CREDENTIAL_ROTATE = "credential.rotate"
    CREDENTIAL_UPDATE = "credential.update"
    RELEASE_ADD = "release.add"
    RELEASE_DEPLOY = "release.deploy"
    RELEASE_HAND_OVER = "release.hand_over"
    RELEASE_ROLLBACK = "release.rollback"
    DELIVERY_REPLAY = "delivery.replay"
    DELIVERIES_REPLAY = "deliveries.replay"
    DEAD_LETTERS_PURGE = "dead_letters.purge"
    DEAD_LETTERS_REDRIVE = "dead_letters.redrive"
    JOB_CANCEL = "job.cancel"
    JOB_RERUN = "job.rerun"
    JOB_REMERGE = "job.remerge"
    JOBS_CANCEL = "jobs.cancel"
    JOBS_CANCEL_ABORT = "jobs.cancel.abort"
    BLACKOUT = "blackout.set"
    BLACKOUT_REMOVE = "blackout.remove"
    DECLARATION = "declaration.set"
    DECLARATION_REMOVE = "declaration.remove"
    PORT_DECISION = "port.decide"
    EXCLUSION = "exclusion.set"
    EXCLUSION_REMOVE = "exclusion.remove"
    ADVISORY_ADD = "advisory.add"
    ADVISORY_CONFIGURE = "advisory.configure"
    ADVISORY_PATCH = "advisory.patch"
    ADVISORY_PROCESS = "advisory.process"
    ADVISORY_REMOVE = "advisory.remove"
    ADVISORY_SYNC = "advisory.sync"
    KEY_MARK_SERVICE = "key.mark_service"
    LANE_PAUSE = "lane.pause"
    LANE_RESUME = "lane.resume"
    MEMBER_PASSWORD_SET = "member.password_set"  # noqa: S105
    MEMBER_RECOVERY_CODE_USE = "member.recovery_code_use"
    MEMBER_RECOVERY_CODES_REPLACE = "member.recovery_codes_replace"
    MEMBER_REQUEST_REFUSED = "member.request_refused"
    MEMBER_SECOND_FACTOR_ADD = "member.second_factor_add"
    MEMBER_SECOND_FACTOR_REMOVE = "member.second_factor_remove"
    MEMBER_SECOND_FACTOR_RESET = "member.second_factor_reset"
    MEMBER_SIGN_IN = "member.sign_in"
    MEMBER_SIGN_IN_FAILED = "member.sign_in_failed"
    MEMBER_SIGN_IN_LINK = "member.sign_in_link"
    NETWORK = "network.save"
    NETWORK_CREATE = "network.create"
    NETWORK_DELETE = "network.delete"
    NOTIFICATION_RULE = "notification.rule.save"
    NOTIFICATION_RULE_REMOVE = "notification.rule.remove"
    NOTIFICATION_MUTE = "notification.mute"
    NOTIFICATION_UNMUTE = "notification.unmute"
    PAUSE = "pause.set"
    PAUSE_LIFT = "pause.lift"
    POLICY_LIFT = "policy.lift"
    RATE = "rate.set"
    RATE_REMOVE = "rate.remove"
    DOMAIN_ACCEPT = "related_domain.accept"
    DOMAIN_REJECT = "related_domain.reject"
    HOST_NOTE = "host.note"
    HOSTS_TAG = "hosts.tag"
    FINDING_TICKET = "finding.ticket"
    FINDING_UPDATE = "finding.update"
    REPORT_EXPORT = "report.export"
    SECOND_FACTOR_POLICY = "second_factor.policy"
    SECRET = "secret.set"  # noqa: S105  # not a credential
    SECRET_BIND = "secret.bind"  # noqa: S105
    SECRET_REMOVE = "secret.remove"  # noqa: S105  # not a credential
    SCHEDULE_RUN = "schedule.run"
    SCHEDULE_BACKFILL = "schedule.backfill"
    SESSION_END = "session.end"
    SOURCE = "source.save"
    SOURCE_REMOVE = "source.remove"
    SOURCE_SYNC = "source.sync"
    TARGETS_TAG = "targets.tag"
    WORK_CANCEL = "work.cancel"
    WORK_ENQUEUE = "work.enqueue"
    WORK_RELEASE = "work.release"
    WORK_RETRY = "work.retry"
    WORKER_DELETE = "worker.delete"
    WORKER_DRAIN = "worker.drain"
    WORKER_UNDRAIN = "worker.undrain"
    WORKER_REVOKE = "worker.revoke"
    WORKER_ROTATE = "worker.rotate"


_LEAF_BY_ACTION: Final[Mapping[AuditAction, Leaf[Any]]] = {
    AuditAction.CONNECTOR: EVENT_CATALOG.tool.installed,
    AuditAction.CONNECTOR_ENABLE: EVENT_CATALOG.tool.installed,
    AuditAction.CONNECTOR_DISABLE: EVENT_CATALOG.tool.uninstalled,
    AuditAction.DEFINITION_CREATE: EVENT_CATALOG.workflow.created,
    AuditAction.DEFINITION: EVENT_CATALOG.workflow.updated,
    AuditAction.DEFINITION_DELETE: EVENT_CATALOG.workflow.deleted,
    AuditAction.NETWORK_CREATE: EVENT_CATALOG.network.created,
    AuditAction.NETWORK_DELETE: EVENT_CATALOG.network.deleted,
    AuditAction.REPORT_EXPORT: EVENT_CATALOG.report.exported,
    AuditAction.TARGETS_TAG: EVENT_CATALOG.target.updated,
    **dict.fromkeys(
        (
            AuditAction.BLACKOUT,
            AuditAction.BLACKOUT_REMOVE,
            AuditAction.DECLARATION,
            AuditAction.DECLARATION_REMOVE,
            AuditAction.EXCLUSION,
            AuditAction.EXCLUSION_REMOVE,
            AuditAction.NETWORK,
            AuditAction.NOTIFICATION_MUTE,
            AuditAction.NOTIFICATION_RULE,
            AuditAction.NOTIFICATION_RULE_REMOVE,
            AuditAction.NOTIFICATION_UNMUTE,
            AuditAction.PAUSE,
            AuditAction.PAUSE_LIFT,
            AuditAction.RATE,
            AuditAction.RATE_REMOVE,
            AuditAction.SECRET,
            AuditAction.SECRET_REMOVE,
        ),
        EVENT_CATALOG.workspace.config.updated,
    ),
    **dict.fromkeys(
        (
            AuditAction.WORKER_DELETE,
            AuditAction.WORKER_DRAIN,
            AuditAction.WORKER_UNDRAIN,
            AuditAction.WORKER_REVOKE,
            AuditAction.WORKER_ROTATE,
        ),
        EVENT_CATALOG.worker.command.executed,
    ),
}
"""Actions that have a dedicated event type. All others are published as `operator.acted`."""


@dataclass(frozen=True, slots=True)
class AuditContext:
    """Who made a change and why, for the audit log. `name` is the actor's display name."""

    actor: Actor | None = None
    name: str | None = None
    reason: str | None = None
    may_intrude: bool = False
    """Whether the actor has the permission `runs:intrusive`."""
    may_enqueue: bool = False
    """Whether the actor has the permission `work_items:write`."""
    may_read_events: bool = False
    """Whether the actor has the permission `events:read`."""
    may_bind_secrets: bool = False
    """Whether the actor has the permission `secrets:write`."""
    may_lift_policies: bool = False
    """Whether the actor has the permission `policies:write`."""

    @property
    def clean_reason(self) -> str | None:
        """The reason given for the change, with any credentials in it masked. None if no reason was given."""
        return scrub_text(self.reason) if self.reason else None

    def as_json(self) -> dict[str, Any]:
        """Return what to store for a change that is finished later, outside the request's trace."""
        actor = self.actor and replace(self.actor, traceparent=None)
        return asdict(replace(self, actor=actor, reason=self.clean_reason))

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> AuditContext:
        return cls(**{**stored, "actor": stored["actor"] and Actor(**stored["actor"])})


@dataclass(frozen=True, slots=True)
class StepIdentity:
    """A reference to one step of a run."""

    workspace_id: UUID
    run_id: UUID
    step_id: str

    @property
    def subject(self) -> str:
        return names.step_subject(self.run_id, self.step_id)


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """An operator action on one resource (`subject`), to be written to the audit log.

    `workspace_id` is None if the action affects all workspaces.

    `ordinal` is a deduplication key: entries with the same action, subject and ordinal are logged only once.
    Pass None to turn deduplication off.
    """

    action: AuditAction
    workspace_id: UUID | None
    subject: str
    ordinal: str | None = ""
    run_id: UUID | None = None
    step_id: str | None = None
    job_id: UUID | None = None
    value: str | None = None
    jobs: int | None = None


@dataclass(frozen=True, slots=True)
class RequestAuditEntry:
    """An API request that changed a resource (`subject`), to be written to the audit log.

    `leaf` is the type of event to emit. `ordinal` is a deduplication key. Pass the resource's new version, so
    that each change is logged once.
    """

    leaf: Leaf[Any]
    workspace_id: UUID
    subject: str
    ordinal: str | None
    changes: Mapping[str, object]
    metadata: Mapping[str, object]


async def record_audit(
    conn: Connection, audit: AuditContext, *entries: AuditEntry | RequestAuditEntry
) -> None:
    """Emit an audit event for each entry. An entry without a workspace is emitted in every workspace."""
    scoped = []
    for entry in entries:
        for workspace_id in await list_affected_workspaces(conn, entry.workspace_id):
            ordinal = entry.ordinal
            if entry.workspace_id is None and ordinal is not None:
                ordinal = f"{workspace_id}/{ordinal}"
            scoped.append(replace(entry, workspace_id=workspace_id, ordinal=ordinal))
    async with whole_workspace(conn):
        await outbox.insert(conn, [build_audit_event(audit, entry) for entry in scoped])


def build_audit_event(audit: AuditContext, entry: AuditEntry | RequestAuditEntry) -> Envelope:
    """Build the event for an audit entry. The caller must insert the event into the outbox.

    Raises `Defect` if the entry has no `workspace_id`.
    """
    workspace_id, subject, reason = entry.workspace_id, entry.subject, audit.clean_reason
    if workspace_id is None:
        raise Defect(
            f"Cannot build an event for the audit entry '{subject}', because the entry has no workspace. "
            "Use record_audit() to write the entry to every workspace."
        )
    ordinal = str(uuid4()) if entry.ordinal is None else entry.ordinal
    fields: dict[str, Any]
    if isinstance(entry, RequestAuditEntry):
        leaf, fields = entry.leaf, {"changes": entry.changes, "metadata": entry.metadata}
        payload = truncate_payload(
            leaf.payload(resource_id=names.parse_subject_id(subject), reason=reason, **fields)
        )
    else:
        ordinal = f"{entry.action}/{ordinal}"
        fields = {"action": entry.action, "value": entry.value, "jobs": entry.jobs, "reason": reason}
        if entry.run_id or entry.action not in _LEAF_BY_ACTION:
            leaf = EVENT_CATALOG.operator.acted
            payload = leaf.payload(run_id=entry.run_id, step_id=entry.step_id, job_id=entry.job_id, **fields)
        else:
            leaf = _LEAF_BY_ACTION[entry.action]
            payload = leaf.payload(resource_id=names.parse_subject_id(subject), **fields)
    return envelope(
        leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal, actor=audit.actor
    )


async def list_affected_workspaces(conn: Connection, workspace_id: UUID | None) -> list[UUID]:
    """Return `[workspace_id]`, or the ids of all existing workspaces if `workspace_id` is None."""
    if workspace_id is not None:
        return [workspace_id]
    live = select(workspaces.c.id).where(workspaces.c.deleted_at.is_(None)).order_by(workspaces.c.id)
    return await query.fetch_values(conn, live)
