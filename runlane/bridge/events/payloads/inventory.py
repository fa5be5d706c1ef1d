"""Payloads of target, asset, finding and issue events."""

from typing import Annotated
from uuid import UUID

from pydantic import Field

from runlane.bridge.events.payloads.base import Count, FindingSeverity, Payload, Text

Port = Annotated[int, Field(ge=1, le=65535)]


class TargetScanPayload(Payload):
    """A run started or finished scanning one target.

    In `target.scan.failed`, `reason` says how many of the target's jobs failed or were skipped. Otherwise,
    `reason` is null. `has_run_failed` is true if the run as a whole ended as failed.
    """

    target_id: UUID
    run_id: UUID
    reason: Text | None
    has_run_failed: bool = False


class AssetPayload(Payload):
    """An asset (a host) has disappeared. `value` is the host's name or address."""

    asset_id: UUID
    target_id: UUID
    value: Text


class AssetDeleted(AssetPayload):
    """An asset was deleted with its services, URLs, screenshots and findings."""

    reason: Text | None


class AssetUpdated(AssetPayload):
    """An asset changed. `changes` lists the changed fields."""

    changes: tuple[Text, ...]
    run_id: UUID | None


class AssetStale(AssetPayload):
    """An asset, or some of its services, URLs or findings, became stale.

    A record becomes stale when no recent scan has seen it. `includes_asset` is true if the asset itself
    became stale.
    """

    includes_asset: bool
    services: Count
    urls: Count
    findings: Count


class AssetServicePayload(Payload):
    """A previously discovered service no longer responds."""

    service_id: UUID
    asset_id: UUID
    value: Text
    port: Port
    protocol: Text


class AssetPortClosed(Payload):
    """A port that used to be open is now closed."""

    asset_id: UUID
    address: Text
    port: Port
    protocol: Text


class AssetCertificateExpired(Payload):
    """A service presented an expired certificate."""

    service_id: UUID
    asset_id: UUID
    subject: Text
    expired_at: Text
    run_id: UUID


class AssetScreenshotCaptured(Payload):
    """A screenshot of a service was captured."""

    service_id: UUID
    asset_id: UUID
    run_id: UUID


class VulnerabilityPayload(Payload):
    """The finding that an event refers to."""

    vulnerability_id: UUID
    asset_id: UUID
    check_id: Text
    severity: FindingSeverity
    host: Text | None = None
    port: Port | None = None


class VulnerabilityChanged(VulnerabilityPayload):
    """A finding was resolved (its fix was verified), closed without such proof, reopened, or claimed.

    `vulnerability.claimed` means that a name which anyone could claim now has an owner. The finding stays
    open, because that owner may be a stranger.

    `cause` says what led to the change: a `scan`, a `person`, a `ticket` that was closed in an issue tracker,
    a comparison of the service's version with an `advisory`, a `move` (another finding now covers the same
    weakness), or `time` (the acceptance of the risk expired).

    Runlane counts a finding that was closed without proof of a fix as "no longer seen". It counts the finding
    as "dismissed" instead if the advisories no longer match the service's version (the cause `advisory`), or
    if another finding now covers the same weakness (the cause `move`).
    """

    run_id: UUID | None = None
    cause: Text | None = None
    reason: Text | None = None


class VulnerabilityCleared(VulnerabilityPayload):
    """A finding that affects several hosts has ended on `host`, but stays open on other hosts."""

    reason: Text | None


class VulnerabilityStatusUpdated(VulnerabilityPayload):
    """An operator changed the status of a finding."""

    before: Text
    after: Text
    reason: Text | None


class VulnerabilityUpdated(VulnerabilityPayload):
    """Someone commented on a finding, or changed details such as its assignee, due date or severity.

    `changes` describes each change in a sentence, such as "Due date removed."

    `member_id` is the member to notify, normally the finding's assignee. It is null if the finding has no
    assignee. It is also null if this update sets a new assignee or the comment mentions the assignee, because
    `vulnerability.assigned` or `vulnerability.mentioned` already notifies that member.
    """

    changes: tuple[Text, ...]
    comment: Text | None
    member_id: UUID | None = None


class VulnerabilityAssignment(VulnerabilityPayload):
    """A finding was assigned, is due soon or is overdue.

    `member_id` is the member to notify, normally the finding's assignee. If a finding that is due soon or
    overdue has no assignee, `member_id` is the owner of the finding's project, or null if there is no owner.
    """

    member_id: UUID | None
    assignee: Text | None
    due_on: Text | None
    comment: Text | None = None


class VulnerabilityMention(VulnerabilityPayload):
    """A comment on a finding mentions a member as `@name`.

    `member_id` and `member` identify the mentioned member. `mentioned_by` is the comment's author.
    """

    member_id: UUID
    member: Text
    mentioned_by: Text
    comment: Text


class VulnerabilitiesUpdated(Payload):
    """An operator changed the status of several findings at once."""

    vulnerabilities: Count
    after: Text
    reason: Text | None


class TargetCreated(Payload):
    """A target, such as a domain or IP address, was created. `network_id` is set for internal targets."""

    target_id: UUID
    kind: Text
    value: Text
    network_id: UUID | None


class TargetWithheld(Payload):
    """The source `name` did not create a target, because that would take a host out of a policy.

    `value` is the first such target. `description` names the policy, and says how to allow the target.
    """

    source_id: UUID
    name: Text
    value: Text
    description: Text


class ViolationsExpected(Payload):
    """A declaration of intended exposure was saved, and the inventory already shows `count` violations of it.

    `name` describes its scope, and `description` names the first violations.
    """

    declaration_id: UUID
    name: Text
    count: int
    description: Text


class AssetDiscovered(AssetPayload):
    """A new asset, such as a subdomain, was added to the inventory."""

    run_id: UUID | None = None
    """Unset if a source listed the host."""


class AssetServiceDiscovered(AssetServicePayload):
    """A service was discovered on a port of an asset."""

    run_id: UUID | None = None


class AssetPortOpened(AssetPortClosed):
    """A port is now open. Previously it was closed or had never been seen."""

    run_id: UUID | None = None


class AssetUrlDiscovered(Payload):
    """A URL of an asset was seen for the first time."""

    url_id: UUID
    asset_id: UUID
    url: Text
    run_id: UUID | None = None


class AssetTechnologyDetected(Payload):
    """A new technology or version was detected on a service."""

    service_id: UUID
    name: Text
    version: Text | None
    run_id: UUID | None = None


class AssetTechnologyRemoved(Payload):
    """A technology, such as nginx, is no longer detected on a service, or the service's port has closed."""

    service_id: UUID
    name: Text
    version: Text | None


class VulnerabilityDetected(VulnerabilityPayload):
    """A finding is new, or an open finding has become more severe.

    The event's severity is the finding's `severity`, whatever the table of events shows. If a scan, an import
    or a user raised the severity, `previous_severity` holds the old severity. For a new finding, it is null.
    """

    url: Text | None
    run_id: UUID | None = None
    previous_severity: FindingSeverity | None = None
