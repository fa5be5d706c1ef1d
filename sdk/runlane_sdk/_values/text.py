"""Shortening of texts for display."""


def shorten(text: str, limit: int, marker: str = "…", *, count_marker: bool = True) -> str:
    """Return `text`, or its start and `marker` if it has more than `limit` characters.

    The marker counts toward the limit unless `count_marker` is False. The cut can fall inside a word, so mask
    credentials first, or use `runlane_sdk._transport.tracebacks.truncate`.
    """
    if len(text) <= limit:
        return text
    kept = limit - len(marker) if count_marker else limit
    return text[:kept] + marker


def shorten_middle(text: str, limit: int) -> str:
    """Like `shorten`, but keep both ends. Paths differ at the end, and messages have their cause there."""
    if len(text) <= limit:
        return text
    return shorten(text, limit - limit // 2) + text[len(text) - limit // 2 :]
