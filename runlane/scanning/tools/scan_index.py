"""Parsing of an imported scan file in a child process.

The child writes the records to a temporary file and returns only their index, to save the API's memory.
"""

import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, Final, NamedTuple

import orjson

from runlane.core.errors import Invalid, TooLarge
from runlane.core.offload import LimitExceeded, run_in_child
from runlane.core.table_dates import DateOrder
from runlane.scanning.tools.records import Category, MalformedRecord, parse_sent_url
from runlane.scanning.tools.redaction import redact_record
from runlane.scanning.tools.scan_files import MAX_RECORDS, ScanFile, ScanFormat, read_scan_file

PARSE_CPU_LIMIT_S: Final = 60.0
MAX_RECORDS_BYTES: Final = 128 * 1024**2
"""Records can be larger than their file, because each finding of an nmap script repeats its output."""


class IndexEntry(NamedTuple):
    """A `ScanEntry` with the location of its record. `size_bytes` is 0 if it has none."""

    category: Category
    host: str
    observed_at: datetime | None
    address: str | None
    offset: int
    size_bytes: int
    is_host_replaced: bool = False
    """Whether `host` takes the place of the host that the record names."""


@dataclass(frozen=True, slots=True)
class ScanIndex:
    """A `ScanFile` whose records are stored as JSON in the file `records_path`."""

    format: ScanFormat | None
    entries: Sequence[IndexEntry]
    domains: set[str]
    rejected: Mapping[str, int]
    records_path: Path
    unreadable: int = 0
    warnings: Mapping[str, int] = field(default_factory=dict)

    def copy_records(self, entries: Sequence[IndexEntry], sink: IO[bytes]) -> None:
        """Write the entries' records to `sink` as JSON objects, separated by commas."""
        with self.records_path.open("rb") as file:
            for number, entry in enumerate(entry for entry in entries if entry.size_bytes):
                file.seek(entry.offset)
                record = file.read(entry.size_bytes)
                if entry.is_host_replaced:
                    record = _replace_host(record, entry.host)
                sink.writelines([b"," if number else b"", record])


def _replace_host(encoded: bytes, host: str) -> bytes:
    record = orjson.loads(encoded) | {"host": host}
    if isinstance(url := record.get("url"), str):
        record["url"] = str(replace(parse_sent_url(url), host=host))
    return orjson.dumps(record)


@asynccontextmanager
async def open_scan_index(
    source: Path, scan_format: ScanFormat | None, date_order: DateOrder | None = None
) -> AsyncIterator[ScanIndex]:
    """Parse a scanner's output file. The records can be read until the block ends.

    Raises:
        Invalid: See `read_scan_file`.
        TooLarge: The file has too many records, or parsing needs too much time or memory.
    """
    with NamedTemporaryFile(prefix="runlane-records-") as records:
        build = partial(_build_index, source, scan_format, date_order, Path(records.name))
        try:
            index = await run_in_child(build, cpu_limit_s=PARSE_CPU_LIMIT_S)
        except LimitExceeded as error:
            raise TooLarge(f"Reading the file needs {error}. Split it into smaller files.") from error
        yield index


@contextmanager
def open_finding_index(values: Mapping[str, str]) -> Iterator[ScanIndex]:
    """Index one finding that a person entered, like a CSV file with one row. Raises `finding.invalid`."""
    file = ScanFile(ScanFormat.CSV)
    try:
        file.add_manual_finding(values)
    except MalformedRecord as error:
        raise Invalid(error.reason, code="finding.invalid") from error
    with NamedTemporaryFile(prefix="runlane-records-") as records:
        yield _write_index(file, Path(records.name))


def _build_index(
    source: Path, scan_format: ScanFormat | None, date_order: DateOrder | None, records_path: Path
) -> ScanIndex:
    return _write_index(read_scan_file(source.read_bytes(), scan_format, date_order), records_path)


def _write_index(file: ScanFile, records_path: Path) -> ScanIndex:
    if sum(entry.record is None for entry in file.entries) > MAX_RECORDS:
        raise TooLarge(f"The file has more than {MAX_RECORDS} hosts. Split it into smaller files.")
    entries, offset = [], 0
    with records_path.open("wb") as records:
        for entry in file.entries:
            size = 0 if entry.record is None else records.write(redact_record(orjson.dumps(entry.record)))
            host, address = sys.intern(entry.host), entry.address and sys.intern(entry.address)
            entries.append(IndexEntry(entry.category, host, entry.observed_at, address, offset, size))
            if (offset := offset + size) > MAX_RECORDS_BYTES:
                raise TooLarge(
                    f"The file's records exceed {MAX_RECORDS_BYTES} bytes. Split it into smaller files."
                )
    return ScanIndex(
        file.format, entries, file.domains, file.rejected, records_path, file.unreadable, file.warnings
    )
