"""The console form that imports another scanner's output."""

from fastapi import Response

from api.console.forms import Done, Field, Form, blame, validate
from api.console.pages.scope import load_network_field
from api.console.routing import Context, action
from api.imports.routes import start_import
from api.imports.schemas import ImportQuery
from api.schemas import Name, NetworkRef, RequestModel
from runlane.core.names import MAX_IMPORT_BYTES
from runlane.workspaces.api_keys import Scope


class ImportForm(RequestModel):
    file: Name
    network: NetworkRef = None
    create_targets: bool = False


@action("/runs/import", Scope.INVENTORY_WRITE, "Import results")
async def import_results(context: Context) -> Form:
    async def submit(body: ImportForm) -> Done:
        query = validate(ImportQuery, body.model_dump(exclude={"file"}) | {"name": body.file[:100]})
        with blame("file"):
            started = await start_import(context.access.principal, query, context.request, Response())
        return Done("Import started.", f"/runs/{started.run_id}")

    formats = (
        f"XML from nmap, or JSON from nuclei, httpx, naabu or subfinder. Up to {MAX_IMPORT_BYTES >> 20} MiB."
    )
    fields = [
        Field("file", help=formats, kind="file"),
        await load_network_field(context, "The network in which the scanner ran."),
        Field("create_targets", "Add targets for new hosts", default=context.can(Scope.TARGETS_WRITE)),
    ]
    return Form(
        "Add another scanner's results to the inventory. Nothing is scanned.",
        submit,
        model=ImportForm,
        fields=fields,
    )
