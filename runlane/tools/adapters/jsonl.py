import json

from runlane.tools.records import Fields, MalformedRecord


def read_object(line: bytes) -> Fields:
    """Parse and sanitize one line of output, or raise `MalformedRecord` if it is not a JSON object."""
    try:
        value: object = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise MalformedRecord("An output line is not valid JSON.") from error
    return Fields.from_raw(value)


def nested(fields: Fields, name: str) -> Fields:
    """Return a nested object, which is empty if the field is missing or has another type."""
    value = fields.values.get(name)
    return Fields(value if isinstance(value, dict) else {})


def text_or_none(fields: Fields, name: str) -> str | None:
    """Return a non-empty string, or None for any other value."""
    value = fields.values.get(name)
    return value if isinstance(value, str) and value else None


def text_list(fields: Fields, name: str) -> list[str]:
    """Return the non-empty strings of a field that holds a string or a list."""
    value = fields.values.get(name)
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, str) and item]


def integer_or_none(fields: Fields, name: str) -> int | None:
    """Return an integer, which may be written as a string, or None for any other value."""
    value = fields.values.get(name)
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 19:
        return int(value)
    return value if isinstance(value, int) and not isinstance(value, bool) else None
