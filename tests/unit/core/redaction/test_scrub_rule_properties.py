"""Properties of redaction that hold for any input."""

import base64
import copy
import json
import re
import string
from random import Random

import orjson
import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from runlane.core.redaction.argv import scrub_argv, scrub_argvs
from runlane.core.redaction.event_data import scrub_data
from runlane.core.redaction.named_values import has_name_hint
from runlane.core.redaction.scrub import (
    Redaction,
    is_credential_name,
    is_plain_record,
    scrub,
    scrub_text,
    use_redaction,
)

pytestmark = pytest.mark.slow

LETTERS = string.ascii_letters + string.digits


def _random_text(seed: int, letters: str, size: int) -> str:
    draw = Random(seed)
    return "".join(draw.choice(letters) for _ in range(size))


def _generate_secrets(seed: int) -> list[str]:
    """Generate one secret of each format. Hypothesis's own strings do not look random enough."""
    raw = Random(seed).randbytes(45)
    text = _random_text(seed, LETTERS, 60)
    return [
        base64.urlsafe_b64encode(raw).decode(),
        base64.b64encode(raw[:31]).decode(),
        base64.b32encode(raw).decode(),
        raw.hex(),
        text[:40],
        f"sk-{text[:20]}",
        f"sk_live_{text[:24]}",
        f"AKIA{text[:16].upper()}",
        f"ASIA{text[:16].upper()}",
        f"ghp_{text[:36]}",
        f"glpat-{text[:20]}",
        f"xoxb-{_random_text(seed, string.digits, 12)}-{text[:24]}",
        f"npm_{text[:36]}",
        f"eyJ{text[:20]}.eyJ{text[20:40]}.{text[40:]}",
        f"{_random_text(seed, string.digits, 9)}:AA{text[:33]}",
        f"-----BEGIN PRIVATE KEY-----\n{text}\n-----END PRIVATE KEY-----",
    ]


SECRETS = st.builds(lambda seed, at: _generate_secrets(seed)[at], st.integers(0, 2**32), st.integers(0, 15))
SHORT_SECRETS = st.text(LETTERS + "!%+.,~^|", min_size=6, max_size=20).map(lambda text: f"Zq7{text}x")
CREDENTIAL_NAMES = st.sampled_from(
    [
        "password", "apiKey", "X-API-Key", "db_secret", "accessToken", "sshKey", "client-secret",
        "PRIVATE_KEY", "passphrase", "Authorization", "bearer", "tlsCert", "credentials",
        "ｐａｓｓｗｏｒｄ", "sесrеt", "to\u200bken",
    ]
)  # fmt: skip
KEYS = st.one_of(
    st.text(max_size=12), CREDENTIAL_NAMES, st.sampled_from(["note", "id", "sha256", "apiKeyId"])
)
FRAMED = st.builds(
    lambda frame, secret: frame.format(secret),
    st.sampled_from(
        ["password={}", "said {}", "https://u:{}@h/", "Bearer {}", "?token={}&a=1", '"secret": "{}"']
    ),
    SHORT_SECRETS | SECRETS,
)
VALUES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), SECRETS, FRAMED),
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(KEYS, inner, max_size=4)),
    max_leaves=20,
)
TEXTS = st.one_of(
    st.text(),
    st.text("abAZ01 \t\n\"'\\/:=?&@{}[]().,;-_+*", max_size=80),
    st.lists(st.one_of(SECRETS, FRAMED, st.text(max_size=3)), max_size=5).map("".join),
)
MODES = st.sampled_from(Redaction)


@given(VALUES, MODES)
def test_scrub_is_idempotent_without_mutating_its_input(value: object, mode: Redaction) -> None:
    before = copy.deepcopy(value)

    once, twice = _scrub_twice(value, mode)

    assert repr(value) == repr(before)  # NaN is not equal to itself
    assert twice == once


def _scrub_twice(value: object, mode: Redaction) -> tuple[object, object]:
    use_redaction(mode)
    try:
        once = scrub(value)
        return once, scrub(once)
    finally:
        use_redaction(Redaction.PRECISE)


@given(TEXTS)
@example("token=token=a&b")
@example("https://u:p@https://u:p@h")
def test_text_masking_is_idempotent(text: str) -> None:
    once = scrub_text(text)

    assert scrub_text(once) == once
    assert scrub(scrub(text)) == scrub(text)


@given(VALUES)
def test_output_is_valid_json(value: object) -> None:
    scrubbed = scrub(value)

    assert json.loads(json.dumps(scrubbed, allow_nan=False)) == scrubbed


@given(VALUES)
def test_output_has_no_credential_keys(value: object) -> None:
    assert not any(is_credential_name(key) for key in _keys(scrub(value)))


def _keys(value: object) -> list[str]:
    if isinstance(value, dict):
        return [*value, *(key for inner in value.values() for key in _keys(inner))]
    if isinstance(value, list):
        return [key for inner in value for key in _keys(inner)]
    return []


WRAPPERS = st.lists(st.sampled_from(["list", "object", "key", "blanks"]), max_size=6)


@given(SECRETS, WRAPPERS)
def test_secret_is_masked_at_any_depth(secret: str, wrappers: list[str]) -> None:
    value: object = secret
    for wrapper in wrappers:
        match wrapper:
            case "list":
                value = ["a", value]
            case "object":
                value = {"note": value}
            case "key":
                value = {secret: value}
            case _:
                value = f" {value}\n" if isinstance(value, str) else (value,)

    assert secret not in _serialize(scrub(value))


@given(CREDENTIAL_NAMES, SHORT_SECRETS, WRAPPERS)
def test_everything_under_a_credential_name_is_dropped(name: str, secret: str, wrappers: list[str]) -> None:
    value: object = {"kept": 1, name: {"deep": [secret]}}
    for wrapper in wrappers:
        value = [value] if wrapper == "list" else {"note": value, name: secret}

    assert secret not in _serialize(scrub(value))


FRAMES = st.sampled_from(
    [
        "password={}", 'password: "{}"', "'apiKey': '{}'", "?token={}&z=1", "api_secret = {}", "x://u:{}@h/p",
        "Authorization: {}", "Authorization: Bearer {}", "Cookie: s={}", "X-Api-Key: {}",
    ]
)  # fmt: skip


@given(st.text(" \n.;()", max_size=5), SECRETS | SHORT_SECRETS, FRAMES)
def test_value_in_a_credential_position_is_masked(before: str, secret: str, frame: str) -> None:
    assume(not ("://" in frame and "/" in secret))  # A URL's authority cannot contain a slash.

    masked = scrub_text(f"said {before} {frame.format(secret)} end")

    assert secret not in masked
    assert secret not in _serialize(scrub([f"{before} {frame.format(secret)}"]))


@given(st.lists(st.lists(st.lists(TEXTS | SECRETS, max_size=3).map('"'.join), max_size=2), max_size=2))
@example([["7z", "-pabc"]])
def test_argument_lists_are_masked_together_as_they_are_alone(argvs: list[list[str]]) -> None:
    assert scrub_argvs(argvs) == [scrub_argv(argv) for argv in argvs]


@given(st.text(" \n,.;()", max_size=5), SECRETS, st.text(" \n,.;()", max_size=5))
def test_a_secret_is_masked_inside_a_text(before: str, secret: str, after: str) -> None:
    masked = scrub_text(f"said {before} {secret} {after}")

    assert secret not in masked
    assert secret not in " ".join(scrub_argv(["scan", "--note", f"{before} {secret} {after}", secret]))


def _serialize(value: object) -> str:
    return orjson.dumps(value).decode().replace("\\n", "\n")


@given(st.uuids(), st.sampled_from(["job", "run", "asset", "worker"]), st.integers(0, 10**6))
def test_runlane_ids_are_preserved(uuid: object, kind: str, number: int) -> None:
    for own in (str(uuid), f"{kind}/{uuid}", f"run/{uuid}/a-step/{number}"):
        assert scrub(own) == own
        assert scrub_text(f"[{own}]") == f"[{own}]"


LABELS = st.text(string.ascii_lowercase + string.digits, min_size=1, max_size=12)
HEXES = st.binary(min_size=32, max_size=32).map(bytes.hex)


@given(HEXES, st.lists(LABELS, min_size=3, max_size=8), st.uuids(), st.integers(0, 2**120))
def test_inventory_records_are_preserved(digest: str, labels: list[str], uuid: object, number: int) -> None:
    host = ".".join(labels)
    record = {
        "asset_id": str(uuid),
        "host": host,
        "url": f"https://{host}/{digest}/index.html?page=2",
        "image": f"registry.{host}/scan@sha256:{digest}",
        "certificate": {
            "fingerprint_sha256": digest,
            "serial": f"{number:x}",
            "subject_cn": host,
            "issuer_cn": "Example Authority",
            "san": [host, f"*.{host}"],
            "not_after": "2027-03-01T00:00:00Z",
        },
        "certificateChain": [{"sha256": digest}],
        "hashes": {"body": digest, "favicon": -number},
        "jarm": digest[:62],
        "etag": digest,
        "serial_number": str(number),
    }

    assert scrub(record) == record
    assert scrub_data(record) == record


@given(st.dictionaries(CREDENTIAL_NAMES, st.integers(), max_size=4), st.dictionaries(LABELS, st.integers()))
def test_event_data_lists_its_dropped_fields(lost: dict[str, int], kept: dict[str, int]) -> None:
    data = {"changes": {**kept, **lost}, "metadata": {"a": 1}}

    once = scrub_data(data)

    listed = {"redactedFields": sorted(f"changes.{name}" for name in lost)} if lost else {}
    left = {name: value for name, value in kept.items() if not is_credential_name(name)}
    if left == kept:
        assert once == {"changes": kept, "metadata": {"a": 1, **listed}}
    assert scrub_data(once) == once


@given(st.text())
def test_text_without_long_words_prefixes_or_names_is_left_alone(text: str) -> None:
    if not re.search(
        r"sk-|AKIA|-----BEGIN|\S{20}|[=:]|[Bb]earer|[Bb]asic|-[A-Za-z]", text
    ) and not has_name_hint(text):
        assert scrub_text(text) == text


@given(
    st.dictionaries(
        st.sampled_from(["job_id", "name", "value", "password", "key", "sha256", "attempt"]),
        st.none()
        | st.integers()
        | st.sampled_from(["Password", "hunter2", *_generate_secrets(1)])
        | st.text(),
    )
)
@example({"name": "Password", "value": "hunter2"})
@example({"job_id": None, "attempt": 1, "value": "shop.example.test"})
def test_plain_record_needs_no_redaction(record: dict[str, object]) -> None:
    redacted = scrub_data(record)  # This also classifies the field names.

    assert not is_plain_record(record) or redacted == record
