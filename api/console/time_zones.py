"""The reader's time zone, which the console's script reports in a cookie. Without it, times are in UTC."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

COOKIE: Final = "runlane-zone"

_NAME: Final = re.compile(r"[A-Za-z][\w+-]{0,30}(/[\w+-]{1,30}){0,2}", re.ASCII)
_UTC_TIME: Final = re.compile(r"\b(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC\b")
_zone: Final[ContextVar[tzinfo]] = ContextVar("zone", default=UTC)


@contextmanager
def reading_in(name: str) -> Iterator[None]:
    """Show the times of the block in the zone with this IANA name, or in UTC if there is no such zone."""
    zone: tzinfo = UTC
    if _NAME.fullmatch(name):
        with suppress(KeyError, ValueError, OSError):
            zone = ZoneInfo(name)
    token = _zone.set(zone)
    try:
        yield
    finally:
        _zone.reset(token)


def get_zone() -> tzinfo:
    return _zone.get()


def to_local(moment: datetime) -> datetime:
    try:
        return moment.astimezone(get_zone())
    except OverflowError:  # A certificate can last until the end of the year 9999.
        return moment


def absolute_time(moment: datetime) -> str:
    return f"{to_local(moment):%Y-%m-%d %H:%M:%S %Z}"


def format_scheduled(moment: datetime, zone: str) -> str:
    """Format a scheduled time in its schedule's zone, in which its date names the day that a run is for."""
    return f"{moment.astimezone(ZoneInfo(zone)):%Y-%m-%d %H:%M %Z}"


def localize_times(sentence: str) -> str:
    """Convert the times in a sentence that the API also returns, which has them in UTC."""

    def convert(match: re.Match[str]) -> str:
        with suppress(ValueError):
            return absolute_time(datetime.fromisoformat(f"{match[1]}Z"))
        return match[0]

    return _UTC_TIME.sub(convert, sentence)


def to_input_value(text: str) -> str | None:
    """Convert a submitted time for a date input, or return None if that would lose a part of it.

    A time without a zone is in UTC, so a link means the same to every reader.
    """
    if not text:
        return ""
    with suppress(ValueError):
        moment = datetime.fromisoformat(text)
        if not (moment.second or moment.microsecond):
            return f"{to_local(moment if moment.tzinfo else moment.replace(tzinfo=UTC)):%Y-%m-%dT%H:%M}"
    return None


def to_parameter(moment: datetime) -> str:
    """Format a time for a URL."""
    return moment.astimezone(UTC).isoformat().replace("+00:00", "Z")
