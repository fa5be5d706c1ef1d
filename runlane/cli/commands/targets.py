"""The `runlane target` commands."""

from pathlib import Path
from typing import Annotated

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import Cause, CommandError, ExitCode
from runlane.cli.options import (
    JsonFlag,
    Limit,
    Sort,
    Tags,
    require_scope,
    scope_query,
    split_tags,
    with_scope,
)
from runlane.cli.output import (
    Column,
    Listing,
    note,
    print_created,
    print_json,
    print_list,
    print_result,
)
from runlane.core.text_files import WINDOWS_WESTERN, decode_text

app = typer.Typer(
    no_args_is_help=True, help="Manage the domains and addresses to scan, their tags and networks."
)

COLUMNS = (
    Column("ID", "id"), Column("KIND", "kind"), Column("TARGET", "value"), Column("NETWORK", "network_id"),
    Column("TAGS", "tags"),
    Column("CREATED", "created_at"),
)  # fmt: skip

TargetRef = Annotated[str, typer.Argument(help="Target value, ID, ID suffix or @last.")]
Network = Annotated[str | None, typer.Option("--network", help="Internal network, by name or ID.")]


@app.command("create")
def create(
    values: Annotated[list[str], typer.Argument(help="Domains, IP addresses or CIDR ranges.")],
    network: Network = None,
    as_json: JsonFlag = False,
) -> None:
    """Create targets. Fails if a value is rejected or already exists."""
    known = len(values)
    with open_client() as client:
        for target in client.add_targets(values, network):
            known -= 1
            print_created(
                target, target["id"], f"Created {target['kind']} target {target['value']}.", as_json=as_json
            )
    if known:
        message = (
            f"{known} of the targets already exist."
            if values[1:]
            else f"Target {values[0]!r} already exists."
        )
        raise CommandError(message, ExitCode.REFUSED, cause=Cause("target.duplicate"))


@app.command("import")
def import_file(
    path: Annotated[Path, typer.Argument(metavar="FILE", help="A CSV, .ndjson or .jsonl file.", exists=True)],
    network: Network = None,
    as_json: JsonFlag = False,
) -> None:
    """Import targets from a file. If any line is invalid, nothing is imported."""
    file_format = "ndjson" if path.suffix.lower() in (".ndjson", ".jsonl") else "csv"
    try:
        text = decode_text(path.read_bytes(), legacy=WINDOWS_WESTERN, errors="strict")
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"Cannot read {path}: {error}", ExitCode.USAGE) from error
    with open_client() as client:
        body: Json = {"format": file_format, "text": text, "network": network}
        result = client.post("/v1/targets/import", body)
    if as_json:
        print_json(result)
    problems = get_field(result, "errors", list[Json])
    for problem in () if as_json else problems:
        note(f"{path}:{problem['line']}: {problem['detail']} ({problem['code']})")
    if problems:
        raise CommandError(
            f"Nothing was imported. Fix the {len(problems)} invalid lines and retry.", ExitCode.REFUSED
        )
    if not as_json:
        note(
            f"Created {result['added']} targets; {result['known']} already existed, of which "
            f"{result['tagged']} gained new tags."
        )


@app.command("tag")
@with_scope
def tag(tags: Tags, scope: Json, as_json: JsonFlag = False) -> None:
    """Add or remove tags on the selected targets."""
    with open_client() as client:
        result = client.post("/v1/targets/tags", split_tags(tags) | require_scope(scope))
    print_result(result, f"Targets updated: {result['changed']}.", as_json=as_json)


@app.command("list")
@with_scope
def list_targets(
    scope: Json,
    network: Network = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List targets."""
    query: dict[str, str | int | list[str]] = {**scope_query(scope)}
    if network:
        query["network"] = network
    print_list(Listing("/v1/targets", COLUMNS, limit, sort, as_json), query)


@app.command("delete")
def delete(target: TargetRef, as_json: JsonFlag = False) -> None:
    """Delete a target and remove its results from lists and reports. This cannot be undone."""
    with open_client() as client:
        deleted = client.delete(f"/v1/targets/{client.resolve_target(target)}")
    print_result(deleted, f"Deleted target {deleted['value']}.", as_json=as_json)
