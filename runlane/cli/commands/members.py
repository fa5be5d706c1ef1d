"""The `runlane admin member` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, get_field, match_id, open_client
from runlane.cli.options import JsonFlag, Reason
from runlane.cli.output import Column, print_all, print_created, print_result

app = typer.Typer(no_args_is_help=True, help="Invite and manage the people who use the console.")

PATH: Final = "/v1/members"
_COLUMNS: Final = (
    Column("ID", "id"), Column("NAME", "name"), Column("GROUP", "group"), Column("STATUS", "status"),
    Column("PROJECTS", "projects"), Column("2FA", "has_second_factor"),
    Column("LAST SIGN-IN", "signed_in_at"), Column("INVITATION EXPIRES", "invitation_expires_at"),
    Column("INVITED BY", "invited_by"),
)  # fmt: skip

Member = Annotated[str, typer.Argument(help="Email address, user name or ID.")]
GroupOption = Annotated[str, typer.Option("--group", help="Permission group name.")]
Projects = Annotated[
    list[str] | None,
    typer.Option("--project", help="Limit the member to this project (name or ID). Repeatable."),
]


@app.command("list")
def list_members(as_json: JsonFlag = False) -> None:
    """List members and invitations."""
    print_all(PATH, _COLUMNS, as_json=as_json)


@app.command("invite")
def invite(
    email: Annotated[str, typer.Argument(help="Email address.")],
    group: Annotated[
        str | None, typer.Option(help="Permission group name. Default: viewers, or the renewed invitation's.")
    ] = None,
    projects: Projects = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create or renew an invitation and print its link."""
    with open_client() as client:
        result = client.post(
            PATH, {"email": email, "group": group, "projects": projects or None, "reason": reason}
        )
    message = f"Send this link to {result['name']}. The invitation expires in seven days."
    print_created(result, result["url"], message, as_json=as_json)


@app.command("update")
def update(member: Member, group: GroupOption, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Move a member to another permission group."""
    with open_client() as client:
        path = _find_path(client, member)
        result = client.put(f"{path}/group", {"group": group, "reason": reason})
    print_result(result, f"Moved {result['name']} to {group}.", as_json=as_json)


@app.command("remove")
def remove(member: Member, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Remove a member with their sessions and the credentials that they issued, or cancel an invitation."""
    with open_client() as client:
        result = client.delete(_find_path(client, member), reason)
    print_result(result, f"Removed {result['name']}.", as_json=as_json)


def _find_path(client: ApiClient, text: str) -> str:
    ids = {row["name"]: row["id"] for row in get_field(client.get(PATH), "items", list[Json])}
    return f"{PATH}/{ids.get(text.lower()) or match_id(PATH, text, ids.values())}"
