"""Property tests: arbitrary untrusted text cannot inject markup into messages."""

import html
import re
from datetime import UTC, datetime

import orjson
from hypothesis import example, given
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from runlane.alerts.integrations.transports import discord, slack, teams, telegram
from runlane.alerts.integrations.transports.formatting import escape, format_code_span
from runlane.alerts.integrations.transports.http_requests import (
    MAX_RETRY_AFTER_S,
    parse_retry_after,
    redact_excerpt,
)
from runlane.alerts.messages.model import (
    MAX_FACTS,
    MAX_TITLE,
    MAX_VALUE,
    Message,
    sanitize_text,
)

ANY = st.text(st.characters() | st.sampled_from("<>&`*_~@#|\\\r\n\u202e\ud800"), max_size=400)
LINES = ANY.map(lambda text: sanitize_text(text, MAX_VALUE))
MESSAGES = st.builds(
    Message,
    title=ANY.map(lambda text: sanitize_text(text, MAX_TITLE)),
    facts=st.lists(st.tuples(LINES, LINES), max_size=MAX_FACTS).map(tuple),
    url=st.just(""),
)
TAG = re.compile(r"</?(b|i|code)>")


@given(ANY, st.integers(1, 500))
def test_sanitizing_is_idempotent_and_yields_one_bounded_line(text: str, limit: int) -> None:
    result = sanitize_text(text, limit)

    assert len(result) <= limit
    assert result == sanitize_text(result, limit)
    assert result.encode().decode() == result
    assert not re.search(r"[\x00-\x1f\x7f\u202e]", result)


@given(ANY, st.integers(10, 300))
def test_slack_text_has_no_control_characters_or_split_escapes(text: str, limit: int) -> None:
    result = escape(text, slack.ESCAPES, limit)

    assert len(result) <= limit
    assert "<" not in result
    assert ">" not in result
    assert text.startswith(html.unescape(result.removesuffix("…")).removesuffix("…")) or result == text
    assert not re.search(r"&(?!amp;|lt;|gt;)", result)


@given(ANY | st.from_regex(r"[A-Z][a-z]{2}, \d{1,2} Dec \d{1,5} \d\d:\d\d:\d\d [+-]\d{1,9}"))
def test_retry_after_parses_to_a_bounded_delay_or_none(text: str) -> None:
    wait_s = parse_retry_after(text, datetime(2026, 12, 1, tzinfo=UTC))

    assert wait_s is None or 0 <= wait_s <= MAX_RETRY_AFTER_S


@given(MESSAGES)
def test_telegram_html_has_only_balanced_known_tags(content: Message) -> None:
    result = telegram.render(content).replace('<a href="">Open in Runlane</a>', "", 1)

    assert len(result.encode("utf-16-le")) // 2 <= telegram.MAX_MESSAGE
    tags = TAG.findall(result)
    assert tags[::2] == tags[1::2]
    assert not re.search(r"[<>]", TAG.sub("", result))


@given(LINES.filter(bool))
@example("``` a ````` b`")
def test_content_cannot_close_a_code_span(line: str) -> None:
    _, paragraph, _ = MarkdownIt().parse(format_code_span(line))

    assert [(token.type, token.content) for token in paragraph.children or ()] == [("code_inline", line)]


@given(st.sampled_from('&*@`"😀'))
def test_largest_message_fits_every_chat(character: str) -> None:
    message = Message(character * MAX_TITLE, facts=(("Description", character * MAX_VALUE),) * MAX_FACTS)
    for_slack, for_discord = (orjson.loads(orjson.dumps(each.render(message))) for each in (slack, discord))

    header, *sections = (block["text"]["text"] for block in for_slack["blocks"])
    assert len(header) <= 150
    assert max(map(len, sections)) <= 3_000
    [embed] = for_discord["embeds"]
    fields = [field["name"] + field["value"] for field in embed["fields"]]
    assert len(embed["title"]) <= 256
    assert max(map(len, fields)) <= 1_024
    assert len("".join((embed["title"], embed["description"], *fields))) <= 6_000
    assert len(orjson.dumps(teams.render(message))) <= 28_000


@given(ANY, st.text("abcXYZ/-_0123", min_size=6, max_size=30), ANY)
def test_excerpt_never_contains_a_sensitive_string(before: str, secret: str, after: str) -> None:
    excerpt = redact_excerpt(f"{before}{secret}{after}", (secret,))

    assert secret not in excerpt
    assert redact_excerpt(excerpt, (secret,)) == excerpt
