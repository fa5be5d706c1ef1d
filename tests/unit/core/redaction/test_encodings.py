"""Credentials are masked under the encodings that URLs, JSON and HTML apply to them."""

import base64
import html
import re
from collections.abc import Callable
from urllib.parse import quote, quote_plus

import pytest

from runlane.core.redaction.scrub import scrub, scrub_text

SECRET = "Zq7madeUp42x"
NOTATIONS = [
    f"postgresql://bob:{SECRET}@db.test",
    f"redis://:p%40{SECRET}@db.test",
    f"access_token={SECRET}",
    f"GET /\r\nAuthorization: Bearer {SECRET}",
    f'{{"password": "{SECRET}"}}',
    f"{{'api_key': '{SECRET}'}}",
    f"<password>{SECRET}</password>",
    f"/bin/tool --password {SECRET}",
]


def escape(template: str) -> Callable[[str], str]:
    return lambda text: re.sub(r"\W", lambda match: template.format(ord(match[0])), text)


ENCODINGS: dict[str, Callable[[str], str]] = {
    "percent": lambda text: quote(text, safe=""),
    "percent in lowercase": escape("%{:02x}"),
    "percent twice": lambda text: quote(quote(text, safe="")),
    "percent three times": lambda text: quote(quote(quote(text, safe=""))),
    "every character": lambda text: "".join(f"%{byte:02X}" for byte in text.encode()),
    "form": quote_plus,
    "form twice": lambda text: quote_plus(quote_plus(text)),
    "html": html.escape,
    "html in a URL": lambda text: quote(html.escape(text)),
    "decimal references": escape("&#{};"),
    "json": escape("\\u{:04x}"),
    "json slashes": lambda text: text.replace("/", "\\/"),
    "bytes": escape("\\x{:02x}"),
}


@pytest.mark.parametrize("name", ENCODINGS)
def test_encoded_credential_is_masked(name: str) -> None:
    encode = ENCODINGS[name]
    for notation in NOTATIONS:
        masked = scrub_text(f"cannot use {encode(notation)}")

        assert scrub_text(masked) == masked
        for redacted in (masked, str(scrub(encode(notation)))):
            assert SECRET[-6:] not in redacted
            assert encode(SECRET[-6:]) not in redacted


@pytest.mark.parametrize("notation", NOTATIONS)
def test_base64_of_a_credential_is_masked(notation: str) -> None:
    assert scrub_text(f"sent {base64.b64encode(notation.encode()).decode()}") == "sent ***"


@pytest.mark.parametrize(
    "text",
    [
        "https://shop.test/login?next=https%3A%2F%2Fshop.test%3A8443%2Fa%2520b&q=red+shoes",
        "disk 95% full, see &lt;b&gt; and C:\\x64\\bin",
        "cursor cGFnZT0yJnNpemU9NTA=",
    ],
)
def test_harmless_text_stays_encoded(text: str) -> None:
    assert scrub_text(text) == scrub(text) == text


def test_decoding_adds_no_control_characters() -> None:
    assert scrub_text(f"a%00%1B%0Ab redis%3A%2F%2Fu%3A{SECRET}%40db") == "a   b redis://u:***@db"
