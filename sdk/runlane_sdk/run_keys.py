"""The key of a run, which the server, the test runner and `Workflow.find` must spell alike."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from typing import Any, Final
from uuid import UUID

from runlane_sdk.effects import Codec

_UUID: Final = Codec[UUID](UUID)
_DATE: Final = Codec[date](date)
_TIME: Final = Codec[datetime](datetime)


def format_run_key(name: str, input_schema: Mapping[str, Any] | None, field: str, value: object) -> str:
    """Return the key of a run of the definition `name`, given the JSON value of the input's key `field`.

    If the schema declares a UUID, date or time, all spellings of it give the same key.
    """
    rules = (input_schema or {}).get("properties", {}).get(field)
    declared = str(rules.get("format")) if isinstance(rules, dict) else ""
    with suppress(ValueError, OverflowError):
        if declared.startswith("uuid"):
            value = _UUID.convert(value)
        elif declared == "date":
            value = _DATE.convert(value)
        elif declared == "date-time":
            time = _TIME.convert(value)
            value = (time.astimezone(UTC) if time.tzinfo else time).isoformat().replace("+00:00", "Z")
    return f"{name}/{value}"
