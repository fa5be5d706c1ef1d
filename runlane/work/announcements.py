"""The notifications that wake queue workers when a transaction commits.

The payload stands for the kind of the new work, so that only its workers ask. It is a short hash, because
every database role can listen. An empty payload stands for all kinds.
"""

import hashlib
from typing import Final

from runlane.core.names import WORK_CHANNEL

NOTIFY_WORKERS: Final = f"SELECT pg_notify('{WORK_CHANNEL}', '')"


def hash_kind(kind: str) -> str:
    return hashlib.sha256(kind.encode()).hexdigest()[:4]


def announce_sql(kind: str) -> str:
    """Build the call that announces work of a kind. The SQL function `runlane_enqueue` makes the same."""
    return f"pg_notify('{WORK_CHANNEL}', left(encode(sha256(convert_to({kind}, 'UTF8')), 'hex'), 4))"
