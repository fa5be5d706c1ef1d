"""Construction, validation and stream encoding of envelopes."""

from datetime import UTC, datetime
from uuid import UUID, uuid5

import pytest

from runlane.bridge.events import (
    EVENT_CATALOG,
    TEMPLATE_ID,
    Actor,
    BusEvent,
    Envelope,
    EventTemplate,
    TemplatedEvent,
    envelope,
)
from runlane.bridge.events.payloads import base, scanning
from runlane.bridge.events.wire import decode, parse_sequence, to_fields, validate
from runlane.core import names
from runlane.core.errors import Defect, Invalid
from runlane.core.redaction.scrub import Redaction, use_redaction

WORKSPACE = UUID("01a22ba7-d81b-770c-84aa-4d540b75ff15")
JOB = UUID("78bc02ee-3ad1-573a-a33f-6e6fb7de82a5")
SUBJECT = f"job/{JOB}"
TIMESTAMP = datetime(2026, 11, 30, 10, 0, 0, 5, tzinfo=UTC)


def failed(error: str | None, reason: str = "budget") -> scanning.JobFailed:
    return scanning.JobFailed(
        job_id=JOB, run_id=JOB, step_id="ports", tool_id="portprobe", attempt=4,
        reason=reason, error_code=error, failures=4,
    )  # fmt: skip


def test_event_id_depends_on_the_ordinal_but_not_the_payload() -> None:
    leaf = EVENT_CATALOG.job.failed
    first = envelope(leaf, failed(None), workspace_id=WORKSPACE, subject=SUBJECT, ordinal=4)
    again = envelope(leaf, failed("text"), workspace_id=WORKSPACE, subject=SUBJECT, ordinal=4)
    other = envelope(leaf, failed(None), workspace_id=WORKSPACE, subject=SUBJECT, ordinal=5)

    assert first.id == again.id
    assert first.id != other.id


def test_event_id_is_a_name_based_uuid() -> None:
    namespace = UUID("6f0c6a1e-5d0b-5c56-9d42-3f2a55b0a9d1")

    for ordinal in (*range(50), "é"):
        expected = uuid5(namespace, f"job.failed/{SUBJECT}/{ordinal}")
        assert names.event_id("job.failed", SUBJECT, ordinal) == expected


def created(job_id: UUID, asset_id: UUID | None, ordinal: int = 0) -> Envelope:
    payload = scanning.JobCreated(
        job_id=job_id, run_id=WORKSPACE, step_id="password=hunter2", tool_id="noop", attempt=0,
        category="probe", target_id=None, asset_id=asset_id,
    )  # fmt: skip
    leaf, subject = EVENT_CATALOG.job.created, f"job/{job_id}"
    return envelope(leaf, payload, workspace_id=WORKSPACE, subject=subject, ordinal=ordinal, cause="run")


@pytest.mark.parametrize("mode", Redaction)
def test_templated_event_equals_the_event_built_directly(mode: Redaction) -> None:
    use_redaction(mode)
    try:
        template = EventTemplate(created(TEMPLATE_ID, TEMPLATE_ID), ("job_id", "asset_id"), ordinal=3)
        event = TemplatedEvent(template, (JOB, WORKSPACE)).expand()

        assert event == created(JOB, WORKSPACE, 3)
        assert template.envelope == created(TEMPLATE_ID, TEMPLATE_ID)
        assert "hunter2" not in str(event)
    finally:
        use_redaction(Redaction.PRECISE)


@pytest.mark.parametrize("fields", [(), ("job_id", "worker_id"), ("job_id", "asset_id"), ("run_id",)])
def test_template_rejects_fields_without_the_placeholder(fields: tuple[str, ...]) -> None:
    with pytest.raises(Defect, match="TEMPLATE_ID"):
        EventTemplate(created(TEMPLATE_ID, None), fields)


def test_template_rejects_a_subject_without_the_placeholder() -> None:
    with pytest.raises(Defect, match="subject"):
        EventTemplate(created(JOB, TEMPLATE_ID), ("asset_id",))


def test_data_is_plain_json() -> None:
    event = envelope(EVENT_CATALOG.job.failed, failed(None), workspace_id=WORKSPACE, subject=SUBJECT)

    assert event.data == {
        "job_id": str(JOB), "run_id": str(JOB), "step_id": "ports", "tool_id": "portprobe", "attempt": 4,
        "reason": "budget", "error_code": None, "failures": 4,
    }  # fmt: skip
    assert event.attributes == {}


def test_cause_and_actor_become_attributes() -> None:
    event = envelope(
        EVENT_CATALOG.job.failed,
        failed(None),
        workspace_id=WORKSPACE,
        subject=SUBJECT,
        cause="run",
        actor=Actor("key-7", "api_key"),
    )

    assert event.attributes == {"cause": "run", "actorid": "key-7", "actortype": "api_key"}


def test_hops_and_trace_context_become_attributes_when_there_are_any() -> None:
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    plain = envelope(EVENT_CATALOG.job.failed, failed(None), workspace_id=WORKSPACE, subject=SUBJECT)
    event = envelope(
        EVENT_CATALOG.job.failed,
        failed(None),
        workspace_id=WORKSPACE,
        subject=SUBJECT,
        hops=2,
        actor=Actor("x", "api_key", trace),
    )

    assert plain.attributes == {}
    assert event.attributes == {"hops": "2", "actorid": "x", "actortype": "api_key", "traceparent": trace}
    assert to_fields(BusEvent(event, 1, TIMESTAMP))["schemaversion"] == "1"


def test_error_is_redacted_before_truncation() -> None:
    token = "T" * 60
    text = "x" * (base.MAX_ERROR_LENGTH - 30) + " " + token

    leaf = EVENT_CATALOG.integration.endpoint.disabled
    payload = leaf.payload(integration_id=JOB, kind="webhook", name="siem", error=text)

    event = envelope(leaf, payload, workspace_id=WORKSPACE, subject=SUBJECT)

    assert "T" not in str(event.data["error"])
    assert str(event.data["error"]).endswith("***")


@pytest.mark.parametrize("code", ["some text", "token%3Dabc", "x" * 101])
def test_free_text_cannot_pass_as_an_error_code(code: str) -> None:
    assert failed(code).error_code is None


def test_untrusted_text_is_sanitized_and_truncated() -> None:
    payload = failed(None, reason="a\x00b\ud800c" + "r" * 10_000)

    assert payload.reason.startswith("a\ufffdb\ufffdcr")
    assert len(payload.reason) == base.MAX_TEXT_LENGTH


@pytest.mark.parametrize("subject", ["", "job 1", "job/\n", "jöb/1", "x" * 300])
def test_invalid_subject_is_rejected(subject: str) -> None:
    with pytest.raises(Defect, match="subject"):
        envelope(EVENT_CATALOG.job.failed, failed(None), workspace_id=WORKSPACE, subject=subject)


def test_wrong_payload_type_is_rejected() -> None:
    with pytest.raises(Defect, match="JobStarted"):
        envelope(  # type: ignore[misc]
            EVENT_CATALOG.job.started,
            failed(None),
            workspace_id=WORKSPACE,
            subject=SUBJECT,
        )


def bus_event() -> BusEvent:
    event = envelope(EVENT_CATALOG.job.failed, failed("é"), workspace_id=WORKSPACE, subject=SUBJECT)
    return BusEvent(event, 7, TIMESTAMP)


def test_an_entry_has_a_field_for_each_attribute() -> None:
    assert to_fields(bus_event()) == {
        "id": str(bus_event().envelope.id),
        "type": "job.failed",
        "source": "oasm://core-api",
        "specversion": "1.0",
        "time": "2026-11-30T10:00:00.000005Z",
        "subject": SUBJECT,
        "workspaceid": str(WORKSPACE),
        "sequence": "00000000000000000007",
        "schemaversion": "1",
        "datacontenttype": "application/json",
        "data": (
            f'{{"job_id":"{JOB}","run_id":"{JOB}","step_id":"ports","tool_id":"portprobe","attempt":4,'
            '"reason":"budget","error_code":"é","failures":4}'
        ),
    }


def test_newer_schema_version_with_extra_fields_is_decoded() -> None:
    fields = {name.encode(): text.encode() for name, text in to_fields(bus_event()).items()}
    later = fields | {b"schemaversion": b"2", b"data": fields[b"data"].replace(b"{", b'{"more":[1],', 1)}

    read = decode(later)

    assert read.envelope.data == {"more": [1], **bus_event().envelope.data}
    assert read == bus_event()._replace(envelope=bus_event().envelope._replace(data=read.envelope.data))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("workspaceId", "x"),
        ("cause\n", "x"),
        ("a" * 21, "x"),
        ("cause", "line\nend"),
        ("", "x"),
        ("data", "x"),
        ("sequence", "1"),
    ],
)
def test_invalid_attribute_is_rejected(name: str, value: str) -> None:
    event = bus_event()
    invalid = event._replace(envelope=event.envelope._replace(attributes={name: value}))

    with pytest.raises(Defect):
        validate(invalid, to_fields(invalid))


def test_naive_timestamp_is_rejected() -> None:
    event = bus_event()._replace(time=datetime(2026, 11, 30))  # noqa: DTZ001

    with pytest.raises(Defect, match="time"):
        validate(event, to_fields(event))


@pytest.mark.parametrize("missing", ["id", "type", "time", "subject", "workspaceid", "sequence", "data"])
def test_entry_without_a_required_field_is_rejected(missing: str) -> None:
    fields = {
        name.encode(): text.encode() for name, text in to_fields(bus_event()).items() if name != missing
    }

    with pytest.raises(Invalid, match=missing):
        decode(fields)


@pytest.mark.parametrize("digits", [b"", b"-1", b"1.5", b"x", "²".encode(), b"1" * 21])
def test_malformed_sequence_parses_as_none(digits: bytes) -> None:
    assert parse_sequence({b"sequence": digits}) is None
