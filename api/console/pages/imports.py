"""The console forms that import a file or add one finding by hand."""

from dataclasses import replace

from fastapi import Response

from api.console.components import SEVERITIES
from api.console.formatting import humanize
from api.console.forms import Done, Field, Form, blame, validate
from api.console.pages.policies import load_network_field
from api.console.routing import Context, action
from api.imports.routes import add_finding, start_import
from api.imports.schemas import ImportQuery, NewFinding
from api.schemas import Name, NetworkRef, RequestModel
from runlane.core.names import MAX_IMPORT_BYTES
from runlane.core.table_dates import DateOrder
from runlane.workspaces.api_keys import Permission


class ImportForm(RequestModel):
    file: Name
    network: NetworkRef = None
    date_order: DateOrder | None = None
    create_targets: bool = False


@action("/runs/import", Permission.INVENTORY_WRITE, "Import results")
async def import_results(context: Context) -> Form:
    async def submit(body: ImportForm) -> Done:
        query = validate(ImportQuery, body.model_dump(exclude={"file"}) | {"name": body.file[:100]})
        with blame("file"):
            started = await start_import(context.access.principal, query, context.request, Response())
        return Done(" ".join(["Import started.", *list(started.warnings)[:1]]), f"/runs/{started.run_id}")

    formats = (
        "XML from nmap; JSON from nuclei, httpx, naabu or subfinder; or findings as CSV with the columns "
        f"Title, Severity and Location. Up to {MAX_IMPORT_BYTES >> 20} MiB."
    )
    fields = [
        Field("file", help=formats, kind="file"),
        await load_network_field(context, "The network in which the scanner ran."),
        Field("create_targets", "Add targets for new hosts", default=context.can(Permission.TARGETS_WRITE)),
        Field(
            "date_order",
            help="For a CSV file whose dates, such as 02/03/2030, can be read in both orders.",
            choices={
                "": "As the file shows",
                **{order: humanize(order.replace("-", " ")) for order in DateOrder},
            },
            is_advanced=True,
        ),
    ]
    return Form(
        "Add the results of another scanner or of a penetration test. Nothing is scanned.",
        submit,
        model=ImportForm,
        fields=fields,
    )


@action("/findings/new", Permission.INVENTORY_WRITE, "Add finding")
async def enter_finding(context: Context) -> Form:
    async def submit(body: NewFinding) -> Done:
        with blame("location"):
            started = await add_finding(context.access, body, Response(), context.resources)
        return Done(
            "Finding submitted. It appears here in a moment.", f"/findings?run={started.run_id}&status=any"
        )

    rare = [
        Field("reproduction", "How to reproduce", kind="textarea"),
        Field("cve", help="Such as CVE-2024-6387."),
        Field("cwe", "CWE", "Such as CWE-79."),
        Field("cvss_score"),
        Field("references", help="URLs, one per line.", kind="textarea"),
        await load_network_field(context, "The network of the host."),
    ]
    fields = [
        Field("name", "Title"),
        Field("severity", help="", choices={name: humanize(name) for name in SEVERITIES}),
        Field("location"),
        *(Field(name, kind="textarea") for name in ("description", "evidence", "remediation")),
        *(
            [Field("create_target", "Add a target for a new host", "")]
            if context.can(Permission.TARGETS_WRITE)
            else []
        ),
        *(replace(field, is_advanced=True) for field in rare),
    ]
    text = "Scans cannot check a finding that you enter, so it stays open until someone closes it."
    return Form(text, submit, model=NewFinding, fields=fields)
