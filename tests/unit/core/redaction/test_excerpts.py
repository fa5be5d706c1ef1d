"""Redaction of the beginning of a long text."""

from runlane.core.redaction.scrub import scrub_excerpt, scrub_text


def test_credential_across_the_end_of_the_excerpt_is_masked() -> None:
    text = "at postgresql://bob:madeUp@db.test"

    assert scrub_excerpt(text, 24) == scrub_text(text)[:24] != text[:24]


def test_credential_across_the_end_of_the_redacted_window_is_dropped() -> None:
    window = f"password={'a' * 367} postgresql://bob:madeUp"
    assert len(window) == 400

    assert scrub_excerpt(f"{window}@db.test", 100) == "password=***\n[cut]"
