"""Bad text in YAML and JSON is refused with a message that says where it is, and other text is kept."""

from collections.abc import Callable

import pytest

from runlane.core.documents import DocumentError, load_document
from runlane.core.errors import Invalid
from runlane.core.parsed_text import MAX_NESTING, parse_json
from runlane.knowledge.pack import load_pack
from runlane.registry.definitions.model import parse_definition
from runlane.scanning.tools.adapters.nuclei_templates import read_template
from runlane.scanning.tools.connectors.manifest import load_manifest


def load(source: str) -> object:
    return load_document(source, "a document", 1 << 20)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (r'a: {b: [x, "\0"]}', r"'a\.b\.1' contains NUL"),
        (r'"a\0": 1', r"'a\\x00' contains NUL"),
        (r'{"a": "\u0000"}', "'a' contains NUL"),
        (r'a: "\ud800"', "invalid Unicode character"),
        (r'{"a": "\ud800"}', "surrogate"),
        ("a: \ud800", "surrogate"),
        ("a: !!bool maybe", "does not fit its YAML tag"),
        ("a: !!timestamp soon", "does not fit its YAML tag"),
    ],
    ids=ascii,
)
def test_bad_text_is_refused(source: str, message: str) -> None:
    with pytest.raises(DocumentError, match=message):
        load(source)


@pytest.mark.parametrize("start", ["a: {}", '{{"a": {}}}'])
@pytest.mark.parametrize("depth", [MAX_NESTING, 300, 9_000])
def test_deep_document_is_refused(start: str, depth: int) -> None:
    with pytest.raises(DocumentError, match=r"nested more than|depth limit|nesting depth"):
        load(start.format("[" * depth + "]" * depth))


def test_other_control_characters_and_ordinary_nesting_are_kept() -> None:
    nested = "[" * (MAX_NESTING - 1) + "]" * (MAX_NESTING - 1)
    text = r'"\u0001\u001b\t\u007f\\0 😀"'
    expected = {"a": "\x01\x1b\t\x7f\\0 😀", "b": parse_json(nested)}

    assert load(f"a: {text}\nb: {nested}") == parse_json(f'{{"a": {text}, "b": {nested}}}') == expected


@pytest.mark.parametrize("read", [parse_definition, load_manifest, load_pack])
def test_each_kind_of_document_refuses_nul(read: Callable[[str], object]) -> None:
    with pytest.raises(Invalid) as refusal:
        read(r'jobs: {one: {run: greet, config: {name: "\0"}}}')

    assert "'jobs.one.config.name' contains NUL" in f"{refusal.value.detail} {refusal.value.fields}"


def test_nuclei_template_may_send_nul() -> None:
    text = 'id: ping\ninfo: {name: Ping, author: me, severity: info}\ntcp: [{inputs: [{data: "\\0"}]}]\n'

    assert read_template(text).text == text
