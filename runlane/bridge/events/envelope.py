"""Construction of events for the outbox table. An "envelope" is an event's payload plus its metadata."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NamedTuple
from uuid import UUID

from runlane.bridge.events.catalog import require_publishable
from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads.base import Payload
from runlane.core import names
from runlane.core.errors import Defect
from runlane.core.redaction.event_data import RedactionStage, scrub_data
from runlane.core.redaction.scrub import is_plain_record, scrub_text

ATTRIBUTE_NAME: Final = re.compile(r"[a-z0-9]{1,20}")
"""Grammar of CloudEvents attribute names (full match). Source: CloudEvents 1.0.2, Naming Conventions."""

TEMPLATE_ID: Final = UUID(int=0)
"""The placeholder for the ids that differ between the events of an `EventTemplate`."""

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
    request. `issuers` has the ids of the members and API keys that issued the actor's credential, separated
    by spaces. Any of them could be using it.
    """

    id: str
    type: str
    traceparent: str | None = None
    issuers: str = ""


def envelope[PayloadT: Payload](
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
        hops: The length of the chain of triggers that led to this event.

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
    if actor is not None and actor.issuers:
        attributes["actorissuers"] = actor.issuers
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


@dataclass(frozen=True, slots=True, eq=False)
class EventTemplate:
    """The common content of many events that differ only in ids, such as the `job.created` events of a step.

    Using a template is much faster than building each event, because the payload is validated, redacted and
    stored only once.

    Attributes:
        envelope: An example event with `TEMPLATE_ID` in its subject and in each of `fields`.
        fields: The payload fields that differ between events. The first one also ends the subject.
        ordinal: See the function `envelope`.

    Raises:
        Defect: `envelope` lacks `TEMPLATE_ID` in one of those places.
    """

    envelope: Envelope
    fields: tuple[str, ...]
    ordinal: int | str = 0

    def __post_init__(self) -> None:
        example, placeholder = self.envelope, str(TEMPLATE_ID)
        values = {example.data.get(name) for name in self.fields}
        if values != {placeholder} or not example.subject.endswith(placeholder):
            raise Defect(
                f"The template for '{example.type}' must have TEMPLATE_ID in the payload fields "
                f"{list(self.fields)} and at the end of its subject."
            )

    @property
    def subject_prefix(self) -> str:
        """The subject without its id, such as `job/`."""
        return self.envelope.subject.removesuffix(str(TEMPLATE_ID))

    def format_ids(self, ids: Sequence[UUID | None]) -> list[str]:
        """Return one event's ids as text. Raise `Defect` unless there is exactly one for each field."""
        texts = [str(value) for value in ids if value is not None]
        if not len(ids) == len(texts) == len(self.fields):
            raise Defect(f"Event '{self.envelope.type}' needs one id for each of {self.fields}, not {ids}.")
        return texts


class TemplatedEvent(NamedTuple):
    """An event given as a template and one id for each of the template's `fields`."""

    template: EventTemplate
    ids: tuple[UUID, ...]

    def expand(self) -> Envelope:
        """Return the event that the function `envelope` would build for these ids."""
        template, example = self.template, self.template.envelope
        values = template.format_ids(self.ids)
        subject = template.subject_prefix + values[0]
        event_id = names.event_id(example.type, subject, template.ordinal)
        data = example.data | dict(zip(template.fields, values, strict=True))
        return Envelope(event_id, example.type, example.workspace_id, subject, data, example.attributes)


def _check_subject(event_type: str, subject: str) -> None:
    if not _SUBJECT.fullmatch(subject):
        raise Defect(
            f"Invalid subject {subject!r} for '{event_type}'. Use 1 to 256 visible ASCII characters."
        )
