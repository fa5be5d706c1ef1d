"""The `runlane target network` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import open_client
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import (
    Column,
    Listing,
    print_created,
    print_list,
    print_result,
)

app = typer.Typer(no_args_is_help=True, help="Manage internal networks with dedicated workers.")

PATH: Final = "/v1/networks"
COLUMNS = (
    Column("ID", "id", full_id=True),
    Column("NAME", "name"), Column("CIDRS", "cidrs"), Column("BY", "created_by"),
    Column("CREATED", "created_at"),
)  # fmt: skip

NetworkName = Annotated[str, typer.Argument(metavar="NETWORK", help="Network name, ID or @last.")]


@app.command("create")
def create(
    name: str,
    cidr: Annotated[list[str], typer.Argument(help="Address ranges that the network's workers may scan.")],
    as_json: JsonFlag = False,
) -> None:
    """Create an internal network: a named set of address ranges (CIDRs) with its own scan workers.

    The ranges must not overlap each other, but may overlap those of other networks.
    """
    with open_client() as client:
        created = client.post(PATH, {"name": name, "cidrs": cidr})
    hint = f"Next: runlane admin key create --network {name} 'workers of {name}'"
    print_created(created, created["id"], hint, as_json=as_json)


@app.command("list")
def list_networks(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List networks."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("delete")
def delete(network: NetworkName, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a network. Fails if a target, worker, active key or rate limit uses it."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, network)}", reason)
    print_result(result, f"Deleted network {result['name']}.", as_json=as_json)
