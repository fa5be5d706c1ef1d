"""Command-line and JSON Lines helpers shared by the adapters for ProjectDiscovery programs."""

import json
from typing import Final

from runlane.scanning.tools.adapters.adapter import GIB, Program, ToolContext
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.tools.records import Fields, MalformedRecord

GO_ADDRESS_SPACE: Final = 16 * GIB
"""The virtual memory limit for Go programs, whose runtime reserves far more than it uses."""

_CONFIG: Final = "config.yaml"


def program(name: str, version: str) -> Program:
    """Return the `Program` definition for a ProjectDiscovery executable, such as httpx.

    The definition's version check rejects unrelated programs with the same name, such as Python's httpx.
    `version` is the release that the adapter was written for.
    """
    major = version.partition(".")[0]
    module = name if major == "1" else f"{name}/v{major}"
    return Program(
        name,
        (name, "-version", "-disable-update-check"),
        r"(?:Current|Nuclei Engine) [Vv]ersion: v?(\S+)",
        install=f"go install github.com/projectdiscovery/{module}/cmd/{name}@v{version}",
    )


def header_files(options: ToolOptions, context: ToolContext) -> tuple[tuple[str, ...], dict[str, bytes]]:
    """Build a configuration file that passes the user's custom HTTP headers to a scan program.

    A file is used because headers can contain credentials, and command lines are visible to other users.

    Returns the command-line arguments that load the file, and a mapping from its name to its content.
    """
    # The programs expect YAML, of which JSON is a subset.
    headers = options.headers("headers")
    if not headers:
        return (), {}
    lines = [f"{name}: {value}" for name, value in headers.items()]
    return ("-config", f"{context.folder}/{_CONFIG}"), {_CONFIG: json.dumps({"header": lines}).encode()}


def proxy_arguments(context: ToolContext) -> tuple[str, ...]:
    return ("-proxy", context.proxy) if context.proxy else ()


def resolver_arguments(context: ToolContext, flag: str = "-resolvers") -> tuple[str, ...]:
    return (flag, context.resolver) if context.resolver else ()


def read_object(line: bytes) -> Fields:
    """Parse and sanitize one line of output, or raise `MalformedRecord` if it is not a JSON object."""
    try:
        value: object = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise MalformedRecord("A line of the scan tool's output is not valid JSON.") from error
    return Fields.from_raw(value)


def nested(fields: Fields, name: str) -> Fields:
    """Return the JSON object in the field `name`, or an empty object if the field does not hold one."""
    value = fields.values.get(name)
    return Fields(value if isinstance(value, dict) else {})


def text_or_none(fields: Fields, *names: str) -> str | None:
    """Return the first of the named fields that is a non-empty string, or None if there is none."""
    return next((value for value in map(fields.values.get, names) if isinstance(value, str) and value), None)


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
