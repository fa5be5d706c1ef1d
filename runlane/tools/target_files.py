import csv
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from runlane.core.errors import Invalid
from runlane.tools.targets import Target, parse_target

MAX_LINES: Final = 10_000
MAX_TAGS: Final = 20

_TAG: Final = re.compile(r"[a-z0-9][a-z0-9_.:-]{0,63}")


class FileFormat(StrEnum):
    """The format of a target import file."""

    CSV = "csv"  # the target, then its tags separated by spaces
    NDJSON = "ndjson"


@dataclass(frozen=True, slots=True)
class LineError:
    """An error in one line of a file. Line numbers start at 1."""

    line: int
    code: str
    detail: str


@dataclass(frozen=True, slots=True)
class TargetFile:
    """A file's unique targets, each with the tags from all of its lines, and the errors found."""

    targets: dict[Target, frozenset[str]]
    errors: Sequence[LineError]


def read_targets(
    text: str, file_format: FileFormat, allowed_networks: Sequence[str] = (), *, is_bound: bool = False
) -> TargetFile:
    """Parse each line with `parse_target`, skipping empty lines and a CSV header.

    Raises:
        Invalid: `targets.too_many` if the file has more than `MAX_LINES` lines.
    """
    if text.count("\n") > MAX_LINES:
        detail = f"The file has more than {MAX_LINES} lines. Split it into smaller files."
        raise Invalid(detail, code="targets.too_many", fields={"text": detail})
    targets: dict[Target, frozenset[str]] = {}
    errors: list[LineError] = []
    for number, line in enumerate(text.lstrip("\ufeff").splitlines(), 1):
        if not line.strip() or (number == 1 and _is_header(line, file_format)):
            continue
        try:
            value, tags = _parse_csv_line(line) if file_format is FileFormat.CSV else _parse_ndjson_line(line)
            target = parse_target(value, allowed_networks, is_bound=is_bound)
            targets[target] = targets.get(target, frozenset()) | frozenset(check_tags(tags))
        except Invalid as error:
            errors.append(LineError(number, error.code, error.detail))
    return TargetFile(targets, errors)


def _is_header(line: str, file_format: FileFormat) -> bool:
    return file_format is FileFormat.CSV and line.partition(",")[0].strip().lower() in ("value", "target")


def _parse_csv_line(line: str) -> tuple[str, list[str]]:
    try:
        cells = next(csv.reader([line], strict=True))
    except (csv.Error, StopIteration) as error:
        raise Invalid("The line is not valid CSV.", code="targets.line") from error
    if len(cells) > 2:
        raise Invalid(f"The line has {len(cells)} columns. Use two: target and tags.", code="targets.line")
    return cells[0].strip(), cells[1].split() if len(cells) > 1 else []


def _parse_ndjson_line(line: str) -> tuple[str, list[str]]:
    try:
        entry = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise Invalid("The line is not valid JSON.", code="targets.line") from error
    if (
        not isinstance(entry, dict)
        or not isinstance(entry.get("value"), str)
        or set(entry) - {"value", "tags"}
    ):
        raise Invalid('The line must be an object with "value" and optional "tags".', code="targets.line")
    tags = entry.get("tags", [])
    if not isinstance(tags, list) or not all(isinstance(tag, str) for tag in tags):
        raise Invalid('"tags" must be a list of strings.', code="targets.line")
    return entry["value"], tags


def check_tags(tags: Sequence[str]) -> Iterator[str]:
    """Yield the tags of one target or rule.

    Raises:
        Invalid: `targets.tags` if a tag is malformed or there are too many.
    """
    if len(tags) > MAX_TAGS:
        raise Invalid(f"Use at most {MAX_TAGS} tags, not {len(tags)}.", code="targets.tags")
    for tag in tags:
        if not _TAG.fullmatch(tag):
            detail = f"Tag {tag[:100]!r} is invalid. Use up to 64 lower-case letters, digits and '_.:-'."
            raise Invalid(detail, code="targets.tags")
        yield tag
