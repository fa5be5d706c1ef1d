"""Commands for the tags and notes of hosts, and for related domains."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.options import (
    HostRef,
    JsonFlag,
    Limit,
    Reason,
    Sort,
    Tags,
    require_scope,
    split_tags,
    with_scope,
)
from runlane.cli.output import Column, Listing, print_list, print_result

related = typer.Typer(no_args_is_help=True, help="Review the domains that certificates and redirects name.")

ORIGIN_COLUMNS: Final = (
    Column("ORIGIN", "description"), Column("FIRST SEEN", "first_seen"), Column("LAST SEEN", "last_seen"),
    Column("WITHDRAWN", "withdrawn_at"),
)  # fmt: skip
_DOMAIN_COLUMNS: Final = (
    Column("DOMAIN", "value"), Column("DOUBT", "doubt"), Column("LAST SEEN", "last_seen"),
    Column("EVIDENCE", "evidence"),
)  # fmt: skip

Domains = Annotated[list[str], typer.Argument(help="Related domains, by name or ID.")]


@with_scope
def tag_hosts(tags: Tags, scope: Json, as_json: JsonFlag = False) -> None:
    """Add or remove tags on the selected hosts."""
    body = split_tags(tags) | require_scope(scope)
    with open_client() as client:
        result = client.post("/v1/hosts/tags", body)
    print_result(result, f"Hosts updated: {result['changed']}.", as_json=as_json)


def set_note(
    host: HostRef,
    text: Annotated[str, typer.Argument(help="The new note. Empty text removes it.")],
    as_json: JsonFlag = False,
) -> None:
    """Set a host's note, such as its owner or purpose."""
    with open_client() as client:
        result = client.post(f"/v1/hosts/{client.resolve_host(host)}/annotations", {"note": text})
    verb = "Saved" if result["note"] else "Removed"
    print_result(result, f"{verb} the note of {result['value']}.", as_json=as_json)


@related.command("list")
def list_domains(
    status: Annotated[str, typer.Option("--status", help="pending, accepted or rejected.")] = "pending",
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List related domains with their evidence. Those with a doubt are probably not yours."""
    print_list(Listing("/v1/related-domains", _DOMAIN_COLUMNS, limit, sort, as_json), {"status": status})


@related.command("accept")
def accept(domains: Domains, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Make related domains targets, so that they can be scanned."""
    _decide("accept", {"domains": domains, "reason": reason}, as_json=as_json)


@related.command("reject")
def reject(domains: Domains, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Never suggest these domains again."""
    _decide("reject", {"domains": domains, "reason": reason}, as_json=as_json)


def _decide(verb: str, body: Json, *, as_json: bool) -> None:
    with open_client() as client:
        result = client.post(f"/v1/related-domains/{verb}", body)
    values = ", ".join(str(row["value"]) for row in get_field(result, "items", list[Json]))
    print_result(result, f"{verb.capitalize()}ed {values}.", as_json=as_json)
