"""The time from which a certificate's renewal counts as late."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final

EXPIRY_WARNING: Final = timedelta(days=14)
_LIFETIME_SHARE: Final = 1 / 4
"""ACME clients renew a certificate when a third of its lifetime is left, or earlier."""


def is_expiring(tls: Mapping[str, Any], now: datetime, warning: timedelta, share: float = 1) -> bool:
    """Return whether a certificate is still valid, but within the period in which to warn of its end.

    Args:
        tls: The certificate's `not_after` and `not_before` as ISO 8601 text. Either may be missing.
        now: The time of the scan.
        warning: The longest period. That of a short-lived certificate is a quarter of its lifetime.
        share: The part at the end of that period that counts.
    """
    with suppress(KeyError, TypeError, ValueError):
        end = datetime.fromisoformat(tls["not_after"])
        if start := tls.get("not_before"):
            warning = min(warning, (end - datetime.fromisoformat(start)) * _LIFETIME_SHARE)
        return timedelta(0) <= end - now < warning * share
    return False
