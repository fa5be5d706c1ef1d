"""Streaming of a feed's entries from folders, archives and compressed files, with limits on their size.

The names in an archive are never used as paths.
"""

import csv
import gzip
import io
import lzma
import os
import re
import shutil
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path
from typing import Any, Final

import ijson  # type: ignore[import-untyped]
import orjson

from runlane.knowledge.documents.readers import Json
from runlane.knowledge.feeds.formats import READERS
from runlane.knowledge.feeds.model import Batch, FeedFiles
from runlane.knowledge.model import MalformedDocument, one_line
from runlane.scanning.tools.fingerprints import gitleaks, recog

try:
    from compression.zstd import ZstdError
except ImportError:  # The module is optional. Without it, `zipfile` raises RuntimeError.
    ZstdError = RuntimeError  # type: ignore[assignment,misc]

BATCH_SIZE: Final = 1_000
MAX_ENTRIES: Final = 5_000_000
MAX_ENTRY_BYTES: Final = 64 * 1024**2
MAX_EXPANDED_BYTES: Final = 64 * 1024**3
MAX_INNER_ZIP_BYTES: Final = 4 * 1024**3
MAX_NESTING: Final = 3

_HEAD_BYTES: Final = 16 * 1024
_SIGNATURES: Final = {
    "recog": (rb"<fingerprints\b", "recog"),
    "retirejs": (rb'"(?:extractors|atOrAbove)"\s*:', "jsrepository|retire"),
    "gitleaks": (rb"(?m)^\[\[rules\]\]", "gitleaks"),
    "eol": (rb'"generated_at"[^{]*"result"', "endoflife|^eol"),
    "cve": (rb'"(?:cveMetadata|CVE_RECORD|containers)"', r"^cve-\d|_cves_|cvelist"),
    "nvd": (rb'"(?:NVD_CVE|cve_items|sourceIdentifier|cpeMatch)"', "nvd"),
    "kev": (rb'"catalogVersion"', "kev|known_exploited"),
    "epss": (rb"(?m)^cve,epss", "epss"),
    "debian": (rb'"(?:CVE|TEMP)-[\w-]+"\s*:\s*\{', "debian|^json$"),
    "ubuntu": (rb'"(?:UBUNTU-CVE-|Ubuntu:)', "ubuntu|osv-all"),
    "osv": (rb'"(?:schema_version|ecosystem)"', "^osv"),
}
"""Patterns for the start of each feed's files, and for the name of one that is too damaged to recognize."""

_DATA_FILE: Final = re.compile(
    rf"(?:^|\.)(?:json|csv|gz|tgz|xz|zip|tar)$|gitleaks\.toml$|{recog.FILE_NAME_PATTERN}$"
)
_INDEX_FILE: Final = re.compile(r"(?:^|/)(?:\.[^/]|delta(?:Log)?\.json$)|schema\.json$")
_READ_ERRORS: Final = (
    *(OSError, EOFError, ValueError, RuntimeError, MemoryError, MalformedDocument, ijson.JSONError),
    *(csv.Error, zlib.error, lzma.LZMAError, tarfile.TarError, zipfile.BadZipFile, ZstdError),
)


class _Stream(io.RawIOBase):
    """A stream whose start can be inspected, and that fails once more than its limit has been read."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self.head = self._unread = bytes(source.read(_HEAD_BYTES))
        self.limit(MAX_ENTRY_BYTES)

    def limit(self, size_bytes: int) -> None:
        self._limit = self._left = size_bytes

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data, self._unread = self._unread[: len(buffer)], self._unread[len(buffer) :]
        data += self._source.read(len(buffer) - len(data))
        self._left -= len(data)
        if self._left < 0:
            raise ValueError(f"an entry is larger than the limit of {self._limit} bytes")
        buffer[: len(data)] = data
        return len(data)


def list_files(root: Path) -> Iterator[Path]:
    """Yield a file, or the data files below a folder in a repeatable order. Raises `OSError`."""
    if root.is_file():
        yield root
        return
    for name in sorted(os.listdir(root)):
        path = root / name
        if not _INDEX_FILE.search(name) and (path.is_dir() or _DATA_FILE.search(name)):
            yield from list_files(path)


def _is_data(name: str) -> bool:
    return bool(_DATA_FILE.search(name)) and not _INDEX_FILE.search(name)


def _unpack(source: Any, scratch: Path | None, depth: int = 0) -> Iterator[_Stream]:
    """Yield each uncompressed file in a stream. `scratch` is the folder for a ZIP file within another."""
    if depth > MAX_NESTING:
        raise ValueError(f"archives are nested more than {MAX_NESTING} deep")
    stream = _Stream(source)
    if stream.head.startswith((b"\x1f\x8b", b"\xfd7zXZ")):
        stream.limit(MAX_EXPANDED_BYTES)
        buffered = io.BufferedReader(stream)
        with gzip.open(buffered) if stream.head[0] == 0x1F else lzma.open(buffered) as expanded:
            yield from _unpack(expanded, scratch, depth + 1)
    elif stream.head.startswith(b"PK"):
        with tempfile.TemporaryFile(dir=scratch) as copy:
            if depth:
                stream.limit(MAX_INNER_ZIP_BYTES)
                shutil.copyfileobj(stream, copy)
            with zipfile.ZipFile(copy if depth else source) as archive:
                if sum(each.file_size for each in archive.infolist()) > MAX_EXPANDED_BYTES:
                    raise ValueError(f"it expands to more than {MAX_EXPANDED_BYTES} bytes")
                for name in filter(_is_data, archive.namelist()):
                    with archive.open(name) as file:
                        yield from _unpack(file, scratch, depth + 1)
    elif stream.head[257:262] == b"ustar":
        stream.limit(MAX_EXPANDED_BYTES)
        with tarfile.open(fileobj=stream, mode="r|", bufsize=tarfile.BLOCKSIZE) as tar:
            while member := tar.next():
                tar.members.clear()  # type: ignore[attr-defined]  # It would keep every header.
                if member.isfile() and _is_data(member.name):
                    yield from _unpack(tar.extractfile(member), scratch, depth + 1)
        stream.limit(MAX_ENTRY_BYTES)
        if set(stream.readall()) != {0}:  # `tarfile` takes a damaged header for the end.
            raise ValueError("the archive is truncated or damaged")
    else:
        yield stream


def detect_feed(path: Path) -> str | None:
    """Return the feed that a file belongs to, judged by its content or else its name."""
    if "_CVEs_at_" in path.name:  # Saves unpacking the whole CVE list.
        return "cve"
    with suppress(*_READ_ERRORS), path.open("rb") as file:
        for stream in islice(_unpack(file, None), 10):
            for feed, (content, _) in _SIGNATURES.items():
                if re.search(content, stream.head):
                    return feed
            if path.suffix == ".csv":
                return "epss" if "epss" in path.name else None
    return next((feed for feed, (_, name) in _SIGNATURES.items() if re.search(name, path.name.lower())), None)


def _split(feed: str, stream: _Stream) -> Iterator[Any]:
    if feed == "epss":
        date = re.search(r"score_date:([\d-]+)", stream.head.decode(errors="replace"))
        lines = (line.decode() for line in io.BufferedReader(stream) if not line.startswith(b"#"))
        yield from (row | {"date": date and date[1]} for row in csv.DictReader(lines))
    elif feed == "recog":
        yield from recog.split_file(stream.readall()) if b"<fingerprints" in stream.head else ()
    elif feed == "gitleaks":
        yield from gitleaks.split_file(stream.readall())
    elif feed == "retirejs":
        libraries = Json(orjson.loads(stream.readall())).items()
        yield from ({"name": name, "library": each.value} for name, each in libraries)
    elif feed == "debian":
        for package, issues in ijson.kvitems(stream, "", use_float=True):
            yield from (
                {"package": package, "id": name, "issue": each.value} for name, each in Json(issues).items()
            )
    elif stream.head.lstrip().startswith(b"["):
        yield from ijson.items(stream, "item", use_float=True)
    elif key := re.match(rb'\s*\{[^{]*?"(vulnerabilities|cve_items|vulns|result)"\s*:', stream.head):
        yield from ijson.items(stream, f"{key[1].decode()}.item", use_float=True)
    else:
        yield orjson.loads(stream.readall())


def _read_entries(feed: str, files: FeedFiles) -> Iterator[tuple[str, datetime, Any]]:
    root = Path(files.path)
    for path in list_files(root):
        if files.is_download or detect_feed(path) == feed:
            try:
                time = min(datetime.fromtimestamp(path.stat().st_mtime, UTC), datetime.now(UTC))
                with path.open("rb") as file:
                    for stream in _unpack(file, Path(files.scratch)):
                        for entry in _split(feed, stream):
                            stream.limit(MAX_ENTRY_BYTES)
                            yield path.name, time, entry
            except _READ_ERRORS as error:
                reason = one_line(str(error).partition("\n")[0] or type(error).__name__).rstrip(".")
                raise MalformedDocument(f"{path.name} cannot be read: {reason}. Get a new copy.") from None


def read_batches(feed: str, files: FeedFiles) -> Iterator[Batch]:
    """Parse the entries after `files.position`. An entry of the wrong shape is skipped with its reason.

    Raises:
        MalformedDocument: A file is truncated, damaged or too large.
    """
    batch = Batch(files.position, files.position)
    latest = datetime.now(UTC) + timedelta(days=1)
    for name, time, entry in islice(_read_entries(feed, files), files.position, None):
        batch.end += 1
        if batch.end > MAX_ENTRIES:
            raise MalformedDocument(f"The feed has more than {MAX_ENTRIES} entries. Check its URL or file.")
        try:
            records = list(READERS[feed](Json(entry), time))
            # No correction could replace a record from the future.
            batch.records += [
                each._replace(modified_at=time) if each.modified_at > latest else each for each in records
            ]
        except (MalformedDocument, ValueError) as error:
            batch.problems.append(one_line(f"{name}, entry {batch.end}: {error}", 400))
        if batch.end - batch.start == BATCH_SIZE:
            yield batch
            batch = Batch(batch.end, batch.end)
    yield batch
