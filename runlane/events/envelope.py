"""Construction of events for the outbox table. An "envelope" is an event's payload plus its metadata."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NamedTuple
from uuid import UUID

from runlane.core import names
from runlane.core.errors import Defect
from runlane.events.catalog import require_publishable
from runlane.events.leaf import Leaf, PayloadT
from runlane.events.redaction.event_data import RedactionStage, scrub_data
from runlane.events.redaction.scrub import is_plain_record, scrub_text

ATTRIBUTE_NAME: Final = re.compile(r"[a-z0-9]{1,20}")
"""Grammar of CloudEvents attribute names (full match). Source: CloudEvents 1.0.2, Naming Conventions."""

TEMPLATE_ID: Final = UUID(int=0)
"""Stands for the ids of a template event that `copy_envelope` replaces."""

_SUBJECT: Final = re.compile(r"[\x21-\x7e]{1,256}")


class Envelope(NamedTuple):  # A frozen dataclass takes three times as long to create.
    """An event that is ready to be written to the outbox table.

    `data` is its payload, with credentials removed. `attributes` holds its CloudEvents extension attributes.
    """

    id: UUID
    type: str
    workspace_id: UUID
    subject: str
    data: dict[str, object]
    attributes: Mapping[str, str] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Actor:
    """The user, API key or other party that caused an event.

    `type` is the kind of actor, such as `api_key`. `traceparent` is the W3C trace context of the actor's
    request.
    """

    id: str
    type: str
    traceparent: str | None = None


def envelope(
    leaf: Leaf[PayloadT],
    payload: PayloadT,
    *,
    workspace_id: UUID,
    subject: str,
    ordinal: int | str = 0,
    cause: str | None = None,
    hops: int = 0,
    actor: Actor | None = None,
) -> Envelope:
    """Build an event, with credentials removed from its payload.

    The event's id is derived from its type, `subject` and `ordinal`, so building it again gives the same id.

    Args:
        leaf: The event type, such as `EVENT_CATALOG.job.created`.
        subject: Identifies the resource that the event is about.
        ordinal: Distinguishes repeated events about one subject, such as the attempts of a job.
        cause: The bulk action that caused this event, such as cancelling a run. Users are notified of such
            events only in a summary.
        hops: How many scan runs triggered one another in a chain before this event occurred.

    Raises:
        UnknownEvent: The event type is not in the catalog.
        Defect: The payload has the wrong type, or the subject is invalid.
    """
    require_publishable(leaf.name)
    if type(payload) is not leaf.payload:
        raise Defect(
            f"Event '{leaf.name}' takes a payload of type {leaf.payload.__name__}, not "
            f"{type(payload).__name__}."
        )
    _check_subject(leaf.name, subject)
    attributes: dict[str, str] = {}
    if cause is not None:
        attributes["cause"] = cause
    if hops:
        attributes["hops"] = str(hops)
    if actor is not None:
        attributes |= {"actorid": scrub_text(actor.id), "actortype": actor.type}
    if actor is not None and actor.traceparent is not None:
        attributes["traceparent"] = actor.traceparent
    data = payload.model_dump(mode="json")
    return Envelope(
        id=names.event_id(leaf.name, subject, ordinal),
        type=leaf.name,
        workspace_id=workspace_id,
        subject=subject,
        data=data if is_plain_record(data) else dict(scrub_data(data, RedactionStage.EVENT)),
        attributes=attributes,
    )


def copy_envelope(template: Envelope, subject: str, ordinal: int | str = 0, **ids: UUID | None) -> Envelope:
    """Copy an event, changing its subject (the resource that it is about). Faster than building a new event.

    Keyword arguments, such as `job_id=...`, replace fields of the payload. The payload is not validated or
    redacted again, and its nested data is shared with `template`. The copy gets a new id, as in `envelope`.

    Raises:
        Defect: The subject is invalid, or a keyword argument names a field that the payload lacks.
    """
    _check_subject(template.type, subject)
    data = template.data.copy()
    for name, value in ids.items():
        data[name] = None if value is None else str(value)
    if len(data) != len(template.data):
        raise Defect(
            f"Cannot set {sorted(data.keys() - template.data.keys())}: the payload of event "
            f"'{template.type}' has no such fields."
        )
    event_id = names.event_id(template.type, subject, ordinal)
    return Envelope(event_id, template.type, template.workspace_id, subject, data, template.attributes)


def _check_subject(event_type: str, subject: str) -> None:
    if not _SUBJECT.fullmatch(subject):
        raise Defect(
            f"Invalid subject {subject!r} for '{event_type}'. Use 1 to 256 visible ASCII characters."
        )
