# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The lesser findings that are part of a missing login, a debug mode or a listing, and have the same fix.

An open Alertmanager also shows its metrics, profiler and debug variables. That is one finding. If any of them
is still open once the application has a login, it becomes a finding of its own. Likewise, the folders below a
listed folder are part of its finding. They stay part of it, so it is open until none of them is listed.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.merging.observations import chunks, inconclusive_urls, read_ahead
from runlane.inventory.merging.sightings import CheckJob, Sighting
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import search
from runlane.scanning.tools.records import FindingRecord
from runlane.scanning.tools.urls import parse_url

_ENDPOINT_CHECKS: Final = frozenset({"admin-page-no-auth", "go-expvar", "go-pprof", "metrics-exposed"})
"""General checks of low severity. A leaked secret or file needs a fix of its own, so it is never folded."""
_DEBUG_CHECKS: Final = frozenset({"django-debug", "werkzeug-debugger"})
"""Debug modes that put Python's traceback on every error page."""
_TRACE_CHECK: Final = "stack-trace"
_LISTING_CHECK: Final = "directory-listing"


@dataclass(frozen=True, slots=True)
class _Fold:
    lesser: FindingRecord
    cause: FindingRecord


@dataclass(frozen=True, slots=True)
class _Tree:
    """The stored location of a listed folder that has listed folders below it."""

    key: bytes
    url: str
    places: list[str]


_TREES: Final = f"""
SELECT l.key, l.url, l.places FROM {of_host_sql("$workspace_id", "$asset_id")} l, {finding_sql("l")} v
WHERE l.places <> '{{}}' AND l.status = 'open' AND v.ended_at IS NULL ORDER BY l.url
"""


@dataclass(slots=True)
class Folding:
    """The folds of one merge. A job's records may be spread over several of its chunks."""

    _by_job: dict[UUID, dict[bytes, _Fold]] = field(default_factory=dict)
    _listed: dict[UUID, set[str]] = field(default_factory=dict)
    """The URLs of each job's listed folders."""
    _trees: dict[UUID, list[_Tree]] = field(default_factory=dict)
    """Those of each job's host, from before the job was merged."""

    @property
    def reasons(self) -> dict[tuple[UUID, bytes], str]:
        """Why each lesser weakness is no finding, by job ID and key."""
        return {
            (job_id, key): f"It is now part of the finding '{fold.cause.name}', which has the same fix."
            for job_id, folds in self._by_job.items()
            for key, fold in folds.items()
        }

    async def apply(self, conn: Connection, sightings: Sequence[Sighting]) -> list[Sighting]:
        """Leave out the lesser sightings, and name them in the description of their cause."""
        kept = []
        for each in sightings:
            record = each.record
            may_fold = _is_lesser(record) or any(_list_filled_directories(each.check, record))
            folds = await self._get_folds(each.check) if may_fold else {}
            included = (fold.lesser for fold in folds.values() if fold.cause.key == record.key)
            if names := sorted(set(map(_name_lesser, included))):
                description = f"{record.description or ''} This finding includes: {'; '.join(names)}."
                each.record = replace(record, description=description.lstrip())
            if record.key not in folds:
                is_listing = record.check == _LISTING_CHECK and record.url is not None
                kept.append(await self._place_listing(conn, each) if is_listing else each)
        return kept

    async def _place_listing(self, conn: Connection, sighting: Sighting) -> Sighting:
        """Give a listed folder the folders below it, and keep it in the open finding that it was part of."""
        check, record = sighting.check, sighting.record
        job, top = check.job, str(record.url)
        if job.job_id not in self._trees:
            self._trees[job.job_id] = await query.fetch_all(
                conn, _TREES, _Tree, workspace_id=job.workspace_id, asset_id=check.asset_id
            )
        places = set(self._listed[job.job_id])
        unanswered = tuple(inconclusive_urls(job.coverage))
        for tree in self._trees[job.job_id]:
            places.update(url for url in tree.places if url.startswith(unanswered))
            if top in tree.places:
                description = f"{record.description or ''} Folders below this one are still listed.".lstrip()
                record = replace(record, key=tree.key, url=tree.url, description=description)
                top = tree.url
        return Sighting(check, record, sorted(url for url in places - {top} if url.startswith(top)))

    async def _get_folds(self, check: CheckJob) -> dict[bytes, _Fold]:
        if check.job.job_id not in self._by_job:
            causes: dict[tuple[str, str], FindingRecord] = {}
            lesser = []
            async for chunk in read_ahead(chunks([check.job], FindingRecord, others={})):
                for _, record in chunk:
                    directories = _list_filled_directories(check, record)
                    places = itertools.product(get_lesser_checks(record.check), directories)
                    causes |= dict.fromkeys(places, record)
                    if _is_lesser(record):
                        lesser.append(record)
            self._listed[check.job.job_id] = {str(e.url) for e in lesser if e.check == _LISTING_CHECK}
            self._by_job[check.job.job_id] = {
                record.key: _Fold(record, causes[record.check, directory])
                for record in lesser
                for directory in _list_directories(record)
                if (record.check, directory) in causes
            }
        return self._by_job[check.job.job_id]


def get_lesser_checks(check_id: str) -> frozenset[str]:
    """Return the IDs of the checks whose findings a finding of this check may include."""
    if check_id in _DEBUG_CHECKS:
        return frozenset({_TRACE_CHECK})
    if check_id == _LISTING_CHECK:
        return frozenset({_LISTING_CHECK})
    return _ENDPOINT_CHECKS if _get_open_product(check_id) else frozenset()


def _name_lesser(record: FindingRecord) -> str:
    return "the listed folders below it" if record.check == _LISTING_CHECK else record.name


def _is_lesser(record: FindingRecord) -> bool:
    if record.check == _LISTING_CHECK:
        return record.url is not None
    if record.check == _TRACE_CHECK:  # Another language's trace comes from another application.
        return "Traceback" in (record.evidence or "")
    return record.check in _ENDPOINT_CHECKS


def _get_open_product(check_id: str) -> str | None:
    """Return the pattern of the web application whose missing login a built-in check proves, if any."""
    check = builtin_checks().get(check_id)
    return check.http.product if check and check.http and check.lacks_login and not check.possible else None


def _list_directories(record: FindingRecord) -> Iterator[str]:
    """Yield the URL of each directory in which a built-in check may have run to find this."""
    rule = builtin_checks()[record.check].http
    url = (record.url or "").partition("?")[0]
    if record.check == _LISTING_CHECK:  # From the parent up, so that the topmost listing takes the others.
        yield from (url[: index + 1] for index in reversed(range(len(url) - 1)) if url[index] == "/")
        return
    if rule and not rule.paths:  # It reads every page.
        yield from (url[: index + 1] for index, character in enumerate(url) if character == "/")
    for path in (each.partition("?")[0] for each in (rule.paths if rule else ())):
        if url.endswith(path):
            yield url.removesuffix(path) + "/"


def _list_filled_directories(check: CheckJob, record: FindingRecord) -> Iterator[str]:
    """Yield the URL of a listed folder, or of an application without a login or in debug mode, if any."""
    if record.check == _LISTING_CHECK and record.url and record.url.endswith("/"):
        yield record.url
    if record.check in _DEBUG_CHECKS:
        yield from _list_directories(record)
    if not (product := _get_open_product(record.check)):
        return
    # A product such as phpMyAdmin may be one path of a site whose metrics are the site's own.
    front = check.coverage.witness.get("/", "") if check.coverage else ""
    is_named = search(f"(?i){product}", front.encode()) is not None
    has_own_port = record.port in builtin_checks()[record.check].ports and not front.startswith("HTTP 200 '")
    for directory in _list_directories(record):
        if is_named or has_own_port or parse_url(directory).path != "/":
            yield directory
