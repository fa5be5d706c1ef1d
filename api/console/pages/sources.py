"""Console pages for sources, which list the hosts that a workspace owns."""

import asyncio
from typing import Final
from uuid import UUID

from api.console.components import (
    STATUS,
    Column,
    Facts,
    Filters,
    Lines,
    Link,
    Mono,
    Notice,
    Pager,
    Status,
    Table,
    View,
)
from api.console.forms import Done, Field, Form, validate
from api.console.pages.policies import load_network_field
from api.console.routing import Context, action, page
from api.dependencies import PageQuery, open_access
from api.schemas import Name, ReasonRequest, RequestModel
from api.sources import routes as rest
from api.sources.schemas import NewSource, RecordQuery, SourceUpload
from runlane.inventory.sources import service
from runlane.inventory.sources.marks import SourceRecord
from runlane.inventory.sources.model import FILE_KINDS, KINDS, MAX_FILE_BYTES, SourceKind
from runlane.inventory.sources.service import Source
from runlane.workspaces.api_keys import Permission

_KINDS: Final[dict[str, str]] = {
    SourceKind.CLOUDFLARE: "Cloudflare",
    SourceKind.ROUTE53: "Route 53",
    SourceKind.POWERDNS: "PowerDNS",
    SourceKind.AWS_ADDRESSES: "AWS public addresses",
    SourceKind.ZONE_FILE: "Zone file",
    SourceKind.LIST: "List of hosts",
    SourceKind.CERTIFICATE_TRANSPARENCY: "Certificate transparency (crt.sh)",
}
_TEXT: Final = "Listed hosts that a target contains join the inventory. The others are only reported."
_LABELS: Final = {"url": "URL", "secret": "Name of the secret", "interval_hours": "Hours between syncs"}


class UploadForm(SourceUpload):
    file: Name


def _get_marks(record: SourceRecord) -> list[object]:
    outside = record.is_outside and "No target contained it in the last sync."
    reasons = {"outside": outside, "dangling": record.dangling_reason}
    return [Lines(Status(mark), reason) for mark, reason in reasons.items() if reason]


@page("/sources", Permission.TARGETS_READ, "Sources")
async def list_sources(context: Context) -> View:
    found = await rest.list_sources(context.access, context.query(PageQuery))
    columns = [
        Column(
            "Source", lambda row: Lines(Link(row.name, f"/sources/{row.id}"), _KINDS[row.kind]), sort="name"
        ),
        STATUS,
        Column("Hosts", "hosts", "xs"),
        Column("In no target", lambda row: Link(row.outside, f"/sources/{row.id}?mark=outside"), "s"),
        Column("Synced", "synced_at", "s"),
    ]
    empty = "No sources yet. A source adds the hosts that your DNS provider, AWS or a file lists."
    table = Table(found.items, columns, empty=empty, actions=lambda row: [f"/sources/{row.id}/sync"])
    return View("Sources", [table, Pager(found.next)], actions=["/sources/upload", "/sources/new"])


@page("/sources/{source_id:uuid}", Permission.TARGETS_READ)
async def show_source(context: Context, source_id: UUID) -> View:
    source = await rest.get_source(context.access, source_id)
    query = context.query(RecordQuery)
    found = await rest.list_source_records(
        context.access, source_id, query.model_copy(update={"sort": query.sort or "name"})
    )
    facts = {
        "Kind": _KINDS[source.kind],
        "URL": source.url,
        "Zones": source.zones,
        "Regions": source.regions,
        "Last complete sync": source.synced_at,
        "Hours between syncs": source.interval_hours,
        "Hosts": source.hosts,
        "In no target, so not scanned": source.outside,
        "Creates targets": source.create_targets,
        "Live, but in no source": Link("Unlisted hosts", "/inventory?mark=unlisted"),
    }
    columns = [
        Column(
            "Name",
            lambda row: Link(row.name, f"/inventory/hosts/{row.host_id}") if row.host_id else row.name,
            sort="name",
        ),
        Column("Type", "type", "xs"),
        Column("Value", lambda row: row.value and Mono(row.value)),
        Column("Marks", _get_marks),
    ]
    table = Table(found.items, columns, title="Records", empty="No records.", wrap=True)
    problems = [Notice(source.error, "bad"), Notice(source.warning, "warn")]
    return View(
        source.name,
        [*problems, Facts(facts), Filters(RecordQuery, ["mark"]), table, Pager(found.next)],
        badges=[Status(source.status)],
        actions=[f"/sources/{source.id}/{verb}" for verb in ("delete", "edit", "sync")],
    )


def _build_fields(*names: str, current: Source | None = None) -> list[Field]:
    return [Field(name, _LABELS.get(name, ""), default=getattr(current, name, None)) for name in names]


def _show(source: Source) -> Done:
    return Done("Sync started.", f"/sources/{source.id}")


@action("/sources/new", Permission.TARGETS_WRITE, "Add source", "primary")
async def add_source(context: Context) -> Form:
    async def submit(body: NewSource) -> Done:
        await service.QUOTA.reserve_name(context.access.conn, context.access.workspace_id, body.name)
        return _show(await rest.save(context.access, context.resources, body))

    fields = [
        Field("name"),
        Field("kind", choices=_KINDS),
        *_build_fields("secret", "url", "zones", "regions", "interval_hours", "create_targets"),
        await load_network_field(context, "The network in which the hosts are."),
    ]
    return Form(_TEXT, submit, model=NewSource, fields=fields)


@action("/sources/upload", Permission.TARGETS_WRITE, "Upload file")
async def upload_source(context: Context) -> Form:
    async def submit(body: UploadForm) -> Done:
        file = await asyncio.to_thread(context.request.state.body_path.read_bytes)
        settings = validate(SourceUpload, body.model_dump(exclude={"file"}))
        async with open_access(context.request, context.access.principal, Permission.TARGETS_WRITE) as access:
            return _show(await rest.save(access, context.resources, settings, file))

    fields = [
        Field(
            "file", help=f"A zone file, or one host per line. Up to {MAX_FILE_BYTES >> 20} MiB.", kind="file"
        ),
        Field("name", help="In lower case. A source with this name is replaced."),
        Field("kind", choices={kind: _KINDS[kind] for kind in FILE_KINDS}),
        Field("zones", "Zone", "For a zone file without $ORIGIN."),
        Field("create_targets"),
        await load_network_field(context, "The network in which the hosts are."),
    ]
    return Form(_TEXT, submit, model=UploadForm, fields=fields)


@action("/sources/{source_id:uuid}/edit", Permission.TARGETS_WRITE, "Edit")
async def edit_source(context: Context, source_id: UUID) -> Form:
    source = await rest.get_source(context.access, source_id)

    async def submit(body: NewSource) -> Done:
        return _show(await rest.save(context.access, context.resources, body))

    spec = KINDS[source.kind]
    fixed = {"name": source.name, "kind": source.kind, "network": source.network_id}
    names = dict.fromkeys(("url", *spec.required, *spec.optional, "interval_hours"))
    fields = [Field(name, kind="hidden", default=value) for name, value in fixed.items()]
    fields += _build_fields(*(name for name in names if name not in fixed), current=source)
    return Form(_TEXT, submit, model=NewSource, fields=fields, button="Save")


@action("/sources/{source_id:uuid}/sync", Permission.TARGETS_WRITE, "Sync now")
async def sync_source(context: Context, source_id: UUID) -> Form:
    source = await rest.get_source(context.access, source_id)

    async def submit(_: RequestModel) -> Done:
        return _show(await rest.sync_source(context.access, source.id))

    return Form(f"Sync “{source.name}” now?", submit, model=RequestModel, fields=())


@action("/sources/{source_id:uuid}/delete", Permission.TARGETS_WRITE, "Delete", "danger")
async def delete_source(context: Context, source_id: UUID) -> Form:
    source = await rest.get_source(context.access, source_id)

    async def submit(body: ReasonRequest) -> Done:
        await rest.delete_source(context.access, source.id, body.reason)
        return Done("Source deleted.", "/sources")

    return Form(f"Delete “{source.name}”? Its hosts and targets are kept.", submit)
