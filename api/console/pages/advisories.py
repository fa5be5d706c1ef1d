"""Console pages for public CVE data, and for a workspace's own advisories and their publications."""

import asyncio
from collections.abc import Sequence
from pathlib import PureWindowsPath
from typing import Final
from uuid import UUID

from api.advisories import routes as rest
from api.advisories.schemas import PublicationQuery, PublicationRequest, SubjectQuery
from api.console.components import (
    STATUS,
    Block,
    Column,
    ExternalLink,
    Facts,
    Filters,
    Lines,
    Link,
    Notice,
    Pager,
    Severity,
    Status,
    Table,
    View,
)
from api.console.formatting import humanize, relative_time, with_query
from api.console.forms import Done, Field, Form, blame, invalid_fields, validate
from api.console.pages.findings import FINDING_COLUMNS
from api.console.routing import Context, action, page
from api.dependencies import open_access
from api.inventory.routes import list_findings
from api.inventory.schemas import FindingQuery
from api.schemas import Name, RequestModel
from runlane.bridge.bus.audit import AuditAction, AuditEntry, record_audit
from runlane.core.names import workspace_subject
from runlane.knowledge.documents.queries import ClaimRow, FactRow
from runlane.knowledge.exposures.coverage import NO_CVE_DATA, has_cve_data
from runlane.knowledge.feeds import service as feeds
from runlane.knowledge.feeds.model import FEEDS
from runlane.knowledge.model import EXPLOITATION, MAX_DOCUMENT_BYTES, SEVERITY
from runlane.knowledge.service import NewPublication
from runlane.workspaces.api_keys import Permission

_EXPLOITATION: Final = {"active": "In the wild", "poc": "Proof of concept", "none": "None known"}
_EMPTY: Final = (
    "This workspace has no advisories of its own. Add a vendor's bulletin that the public data lacks."
)

ADVISORY_COLUMNS: Final = (
    Column("Severity", lambda row: row.severity and Severity(row.severity), "xs"),
    Column(
        "Advisory", lambda row: Link(row.subject, with_query("/advisories/article", subject=row.subject)), "m"
    ),
    Column("Title", "title"),
    Column("Exploitation", lambda row: _EXPLOITATION.get(row.exploitation, row.exploitation), "s"),
    Column(
        "Publications",
        lambda row: Status("disputed" if row.has_conflict else "stale" if row.is_stale else "agreed"),
        "s",
    ),
)


class AdvisoriesQuery(SubjectQuery):
    publications_after: str | None = None


class ArticleQuery(RequestModel):
    subject: Name


class FeedsForm(RequestModel):
    feeds: list[Name]


class UploadForm(RequestModel):
    file: Name
    publisher: Name | None = None


def _name_document(uri: str) -> str:
    """Return a URL, or a file's name without the uploader's folders."""
    return uri if "://" in uri else PureWindowsPath(uri).name


def _describe_value(predicate: str, value: str) -> object:
    if predicate == SEVERITY:
        return Severity(value)
    return _EXPLOITATION.get(value, value) if predicate == EXPLOITATION else value


@page("/advisories", Permission.ADVISORIES_READ, "Advisories")
async def list_advisories(context: Context) -> View:
    query = context.query(AdvisoriesQuery)
    found = await rest.list_subjects(context.access, query)
    table = Table(found.items, ADVISORY_COLUMNS, key="subject", empty=_EMPTY)
    filters = Filters(SubjectQuery, ["q", "conflicts", "stale"], {"conflicts": "Disputed"})
    blocks = [*await _describe_feeds(context), filters, table, Pager(found.next)]
    blocks += await _load_publications(context, query.publications_after)
    actions = ["/advisories/publications/new", "/advisories/publications/upload", "/advisories/sync"]
    return View("Advisories", blocks, actions=actions)


async def _describe_feeds(context: Context) -> list[Block]:
    rows: Sequence[feeds.FeedStatus] = await feeds.list_statuses(context.access.conn)
    if rows and context.can(Permission.PLATFORM_ADMIN):  # Errors can name the server's mirrors and folders.
        async with context.platform() as platform:
            rows = await feeds.advance(platform.conn)
    if await has_cve_data(context.access.conn):
        matches = Link("Show the matches", "/findings?kind=exposure")
        notice = Notice(Lines("Services' versions are compared with this CVE data.", matches))
    elif any(row.status in ("queued", "running") for row in rows):
        notice = Notice("CVE data is being loaded. Versions are checked when it is complete.", "busy")
    else:
        how = (
            "Select Load CVE data."
            if context.can(Permission.PLATFORM_ADMIN)
            else "Ask an operator to load it."
        )
        notice = Notice(f"{NO_CVE_DATA} {how}", "warn")
    missing = [feed.title for name, feed in FEEDS.items() if feed.url and all(r.name != name for r in rows)]
    columns = [
        Column("Feed", lambda row: FEEDS[row.name].title, "m"),
        Column("Status", lambda row: Lines(Status(row.status), _describe_load(row))),
        Column("Records", "records", "xs"),
        Column("Newest record", lambda row: row.published_at and relative_time(row.published_at), "s"),
        Column("Updates", lambda row: "Automatic" if row.is_scheduled else "Off", "xs"),
    ]
    note = f"Not loaded: {', '.join(missing)}." if missing else ""
    table = Table(rows, columns, title="Public CVE data", note=note, key="name", has_export=False, wrap=True)
    return [notice, table]


def _describe_load(feed: feeds.FeedStatus) -> str | None:
    if not isinstance(feed, feeds.FeedRow):
        return None
    if feed.status == "running":
        return f"{feed.position:,} entries read" if feed.position else "Waiting for the files"
    if feed.status == "failed":
        return feed.error
    return f"{feed.skipped:,} skipped. {feed.warning}" if feed.skipped else None


@action("/advisories/sync", Permission.PLATFORM_ADMIN, "Load CVE data")
async def load_feeds(context: Context) -> Form:
    choices = {name: feed.title for name, feed in FEEDS.items() if feed.url}

    async def submit(body: FeedsForm) -> Done:
        if unknown := set(body.feeds) - choices.keys():
            raise invalid_fields({"feeds": f"Unknown feed {min(unknown)!r}. Select one of those shown."})
        async with context.platform() as platform:
            await feeds.request_update(platform.conn, body.feeds)
            workspace_id, names = context.access.workspace_id, ", ".join(body.feeds)
            subject = workspace_subject(workspace_id)
            entry = AuditEntry(AuditAction.ADVISORY_SYNC, workspace_id, subject, None, value=names)
            await record_audit(platform.conn, context.access.audit_context(None), entry)
        return Done("Loading has started.", "/advisories")

    text = (
        "Download these feeds for all workspaces and keep them current. This needs about 2 GB of disk space. "
        "Without internet access, copy the files to the server and run `runlane advisory sync --from FOLDER`."
    )
    fields = [Field("feeds", choices=choices, default=list(choices))]
    return Form(text, submit, model=FeedsForm, fields=fields)


@page("/advisories/article", Permission.ADVISORIES_READ)
async def show_advisory(context: Context) -> View:
    subject = await rest.get_subject(context.access, context.query(ArticleQuery).subject)
    name, findings = subject.subject, None
    if context.can(Permission.INVENTORY_READ):
        filters = {"cve" if name.startswith("CVE-") else "check": name}
        found = await list_findings(context.access, validate(FindingQuery, {**filters, "limit": 10}))
        more = Link("All findings", with_query("/findings", **filters))
        empty = "No scanned service is known to be affected."
        findings = Table(found.items, FINDING_COLUMNS, title="In your inventory", empty=empty, more=more)
    facts = {
        _label(fact): _describe_fact(fact) for fact in sorted(subject.facts, key=lambda fact: fact.product)
    }
    columns = [
        Column("Publisher", lambda claim: Lines(claim.publisher, _cite(claim))),
        Column("About", _label, "m"),
        Column("States", lambda claim: Lines(_describe_value(claim.predicate, claim.value), _quote(claim))),
        Column("Status", _describe_standing, "s"),
    ]
    blocks = [
        Facts(facts | {"Also known as": subject.aliases}, "Summary")
        if facts
        else Notice("No publication currently supports a fact about this advisory."),
        findings,
        Table(subject.claims, columns, title="Publications", wrap=True),
    ]
    title = subject.title if name in subject.title.upper() else f"{name}: {subject.title}".removesuffix(": ")
    return View(title, blocks)


def _label(row: FactRow | ClaimRow) -> str:
    return humanize(row.predicate) + (f" ({row.product})" if row.product else "")


def _describe_fact(fact: FactRow) -> Lines:
    notes = [
        f"Other publishers say: {', '.join(fact.dissent)}." if fact.dissent else None,
        fact.reason,
        "No publication has confirmed this recently." if fact.is_stale else None,
    ]
    return Lines(
        [_describe_value(fact.predicate, value) for value in fact.accepted], " ".join(filter(None, notes))
    )


def _cite(claim: ClaimRow) -> list[object]:
    return [ExternalLink(_name_document(claim.uri)), *([f"page {claim.page}"] if claim.page else [])]


def _quote(claim: ClaimRow) -> str | None:
    return None if claim.locator.startswith("/") or not claim.quote else f"“{claim.quote}”"


def _describe_standing(claim: ClaimRow) -> Status:
    return Status("superseded" if claim.superseded_at else "disputed" if claim.is_dissent else claim.status)


async def _load_publications(context: Context, after: str | None) -> list[Block]:
    found = await rest.list_publications(context.access, validate(PublicationQuery, {"after": after}))
    columns = [
        STATUS,
        Column("Publication", lambda row: Lines(ExternalLink(_name_document(row.uri)), row.title)),
        Column("Problems", lambda row: row.reason or row.warnings),
        Column("Claims", "claims", "xs"),
        Column("Added", "submitted_at", "s"),
    ]
    table = Table(
        found.items,
        columns,
        title="Publications",
        has_export=False,
        actions=lambda row: [f"/advisories/publications/{row.id}/delete"],
        wrap=True,
    )
    return [table, Pager(found.next, "publications_after")]


@action("/advisories/publications/new", Permission.ADVISORIES_WRITE, "Add URL")
async def add_url(context: Context) -> Form:
    async def submit(body: PublicationRequest) -> Done:
        await rest.add_publication(context.access, body, context.resources)
        return Done("Publication added.", "/advisories")

    fields = [Field("uri", "URL", ""), Field("publisher")]
    return Form(
        "The advisory is downloaded now, and again every day.",
        submit,
        model=PublicationRequest,
        fields=fields,
    )


@action("/advisories/publications/upload", Permission.ADVISORIES_WRITE, "Upload advisory")
async def upload_advisory(context: Context) -> Form:
    async def submit(body: UploadForm) -> Done:
        content = await asyncio.to_thread(context.request.state.body_path.read_bytes)
        async with open_access(
            context.request, context.access.principal, Permission.ADVISORIES_WRITE
        ) as access:
            with blame("file"):
                await rest.store_publication(access, NewPublication(body.file, content, body.publisher))
        return Done("Advisory uploaded.", "/advisories")

    formats = f"CVE or OSV JSON, PDF, HTML, Markdown or text. Up to {MAX_DOCUMENT_BYTES >> 20} MiB."
    fields = [
        Field("file", help=formats, kind="file"),
        Field("publisher", help="Cited if the file names none."),
    ]
    return Form("A file with the same name is replaced.", submit, model=UploadForm, fields=fields)


@action(
    "/advisories/publications/{publication_id:uuid}/delete", Permission.ADVISORIES_WRITE, "Delete", "danger"
)
async def delete_publication(context: Context, publication_id: UUID) -> Form:
    publication = await rest.get_publication(context.access, publication_id)
    return Form(
        f"Delete {_name_document(publication.uri)}? Exposures that nothing else supports are closed.",
        lambda body: rest.delete_publication(context.access, publication_id, body.reason),
        "Publication deleted.",
    )
