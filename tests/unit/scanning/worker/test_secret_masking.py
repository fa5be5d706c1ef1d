"""Secrets are masked in all results, however a tool encodes them."""

import json
from base64 import b64encode
from urllib.parse import quote

from hypothesis import assume, given
from hypothesis import strategies as st

from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult
from runlane.scanning.worker.secret_masking import MASK, MIN_FRAGMENT_CHARS, SecretMasker
from runlane_sdk._engine.secret_refs import find_secret_names, resolve_references

SECRETS = st.text(
    st.characters(min_codepoint=33, max_codepoint=126), min_size=MIN_FRAGMENT_CHARS, max_size=60
)
AROUND = st.text(st.characters(blacklist_categories=["Cs"]), max_size=40)
NAMES = st.sampled_from(["a", "b", "c"])
OPTIONS = st.recursive(
    st.none() | st.integers() | st.text(max_size=9) | NAMES.map(lambda name: {"secret_ref": name}),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=12,
)


@given(AROUND, SECRETS, AROUND)
def test_secret_is_masked_in_every_encoding(before: str, secret: str, after: str) -> None:
    masker = SecretMasker([secret])
    go_json = json.dumps(secret).translate({ord(char): f"\\u{ord(char):04x}" for char in "<>&"})

    for encoded in (
        secret,
        json.dumps(secret),
        go_json,
        quote(secret, safe=""),
        b64encode(secret.encode()).decode(),
    ):
        assert encoded.strip('"') not in masker.mask_text(f"{before}{encoded}{after}").replace(MASK, "\0")
        line = masker.mask_line(f"{before} {encoded} {after}".encode())
        assert encoded.strip('"').encode() not in line.replace(MASK.encode(), b"\0")


@given(AROUND, SECRETS, st.data())
def test_truncated_secret_is_masked(before: str, secret: str, data: st.DataObject) -> None:
    start = data.draw(st.integers(0, len(secret) - MIN_FRAGMENT_CHARS))
    cut = secret[start : start + data.draw(st.integers(MIN_FRAGMENT_CHARS, len(secret) - start))]

    shown = SecretMasker([secret]).mask_text(f"{before}: {cut}")

    pieces = {secret[at : at + MIN_FRAGMENT_CHARS] for at in range(len(secret) - MIN_FRAGMENT_CHARS + 1)}
    assert not any(piece in shown.replace(MASK, "\0") for piece in pieces)


@given(AROUND, AROUND)
def test_result_is_unchanged_without_secrets(text: str, record: str) -> None:
    result = AttemptResult("job", 1, Outcome.COMPLETED, text, records=(record.encode(),), argv=(text,))

    assume(not set("=@?") & set(text + record))  # These could be part of a URL with a token.

    assert SecretMasker().mask_result(result) == result
    assert SecretMasker([]).mask_text(text) == text


@given(SECRETS)
def test_all_result_fields_are_masked(secret: str) -> None:
    record = json.dumps({"title": f"hello {secret}"}).encode()
    result = AttemptResult(
        "job", 1, Outcome.TOOL_FAILED, f"no: {secret}", True, True, {"url": secret}, (record,), ("x", secret)
    )

    masked = SecretMasker([f"Bearer {secret}"]).mask_result(result)

    assert (masked.error, masked.argv, masked.coverage) == (f"no: {MASK}", ("x", MASK), {"url": MASK})
    assert json.loads(masked.records[0]) == {"title": f"hello {MASK}"}


@given(
    st.text("0123456789", min_size=MIN_FRAGMENT_CHARS, max_size=18).filter(lambda digits: digits[0] != "0")
)
def test_masking_numeric_secret_keeps_json_valid(secret: str) -> None:
    record = b'{"length":%b,"title":"no %b"}' % (secret.encode(), secret.encode())
    coverage = {"port": int(secret), "at": [f"{secret}.test", 1, None]}
    result = AttemptResult("job", 1, Outcome.COMPLETED, None, True, True, coverage, (record,))

    masked = SecretMasker([secret]).mask_result(result)

    assert masked.coverage == {"port": MASK, "at": [f"{MASK}.test", 1, None]}
    assert json.loads(masked.records[0]) == {"length": MASK, "title": f"no {MASK}"}


@given(OPTIONS)
def test_nested_secret_references_are_resolved(options: object) -> None:
    values = {name: f"value of {name}" for name in find_secret_names(options)}

    done = resolve_references(options, values)

    assert find_secret_names(done) == frozenset()
    assert all(json.dumps(value) in json.dumps(done) for value in values.values())
    assert resolve_references(options, {}) == options
