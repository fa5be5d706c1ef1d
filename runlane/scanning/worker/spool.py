"""Packaging of job results, and their storage on disk while the API is unavailable."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from uuid import uuid4

import orjson
import structlog

from runlane.core.files import write_private
from runlane.scanning.protocol import AttemptResult

log = structlog.get_logger(__name__)

_SUFFIX: Final = ".result"
_MAX_HEADER_BYTES: Final = 524_288
"""The maximum size of a result package's header, which is below the API's request size limit."""


@dataclass(frozen=True, slots=True)
class ResultPackage:
    """One submission of results: a JSON header with the job outcomes and a body with their records."""

    header: bytes
    body: bytes | None
    """NDJSON with one line per job that has records, or None if no job has any."""

    @property
    def fields(self) -> dict[str, object]:
        value: dict[str, object] = orjson.loads(self.header)
        return value

    @property
    def size_bytes(self) -> int:
        return len(self.header) + 1 + len(self.body or b"")


@dataclass(frozen=True, slots=True)
class BatchIdentity:
    """The batch, worker process and tool that a package of job results comes from."""

    dispatch_id: str
    incarnation: str
    """The id of the worker process that claimed the jobs. A later process may deliver the results for it."""
    category: str
    tool_version: str


def pack_results(identity: BatchIdentity, results: Sequence[AttemptResult]) -> list[ResultPackage]:
    """Group job results into packages, each of which is one submission to the API.

    A new package is started whenever the JSON header, which lists the job outcomes, would get too large.
    """
    packages: list[ResultPackage] = []
    group: list[AttemptResult] = []
    lines: list[bytes] = []
    size = 0
    for result in results:
        line = orjson.dumps(_build_header(result, identity.tool_version))
        if group and size + len(line) > _MAX_HEADER_BYTES:
            packages.append(_build_package(identity, group, lines))
            group, lines, size = [], [], 0
        group.append(result)
        lines.append(line)
        size += len(line)
    return [*packages, _build_package(identity, group, lines)] if group else packages


def _build_package(
    identity: BatchIdentity, results: Sequence[AttemptResult], lines: Sequence[bytes]
) -> ResultPackage:
    header = orjson.dumps(
        {
            "dispatch_id": identity.dispatch_id,
            "incarnation": identity.incarnation,
            "category": identity.category,
            "members": [orjson.Fragment(line) for line in lines],
        }
    )
    body_lines = [_body_line(result) for result in results if result.records]
    return ResultPackage(header, b"".join(body_lines) if body_lines else None)


def _build_header(result: AttemptResult, tool_version: str) -> dict[str, object]:
    return {
        "job_id": result.job_id,
        "attempt": result.attempt,
        "outcome": result.outcome,
        "error": result.error,
        "complete": result.complete,
        "reachable": result.reachable,
        "coverage": result.coverage,
        "reason": result.reason,
        "rejected": result.rejected,
        "argv": result.argv or None,
        "tool_version": tool_version or None,  # Empty if no tool was run.
    }


def _body_line(result: AttemptResult) -> bytes:
    start = b'{"job":%b,"attempt":%d,"records":[' % (orjson.dumps(result.job_id), result.attempt)
    return start + b",".join(result.records) + b"]}\n"


class Spool:
    """A size-limited folder of result packages that could not be sent yet. Files are written atomically."""

    def __init__(self, folder: Path, max_bytes: int) -> None:
        self._folder = folder
        self._max_bytes = max_bytes

    async def put(self, package: ResultPackage) -> Path | None:
        """Write a result package to disk and return its path.

        If the spool's size limit is reached or the write fails, log an error and return None.
        """
        return await asyncio.to_thread(self._put, package)

    def _put(self, package: ResultPackage) -> Path | None:
        used = sum(status.st_size for status in self._stat_files().values())
        if used + package.size_bytes > self._max_bytes:
            log.error("spool_full", used_bytes=used, refused_bytes=package.size_bytes)
            return None
        path = self._folder / f"{uuid4().hex}{_SUFFIX}"
        try:
            write_private(path, package.header + b"\n" + (package.body or b""))
        except OSError as error:
            log.error("spool_write_failed", error=str(error))  # noqa: TRY400  # A traceback adds nothing.
            return None
        return path

    async def list_files(self) -> list[Path]:
        """List the result packages that are waiting on disk, oldest first."""
        files = await asyncio.to_thread(self._stat_files)
        return sorted(files, key=lambda path: files[path].st_mtime)

    def _stat_files(self) -> dict[Path, os.stat_result]:
        files = {}
        for path in self._folder.glob(f"*{_SUFFIX}"):
            with suppress(FileNotFoundError):  # Another task has delivered and removed it.
                files[path] = path.stat()
        return files

    async def load(self, path: Path) -> ResultPackage | None:
        """Read a package of job results from disk.

        Return None if the file was removed after it was listed, or is corrupt. A corrupt file is deleted.
        """
        try:
            content = await asyncio.to_thread(path.read_bytes)
        except FileNotFoundError:
            return None
        header, _, body = content.partition(b"\n")
        try:
            value: object = orjson.loads(header)
        except orjson.JSONDecodeError:
            value = None
        if not isinstance(value, dict):
            log.error("spool_file_unreadable", file=path.name)
            self.remove(path)
            return None
        return ResultPackage(header, body or None)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)
