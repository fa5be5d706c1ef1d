"""The `runlane admin member`, `runlane admin session` and `runlane admin permission-group` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason
from runlane.cli.output import Column, Listing, print_all, print_created, print_list, print_result

app = typer.Typer(no_args_is_help=True, help="Invite and manage the people who use the console.")
session_app = typer.Typer(no_args_is_help=True, help="List and end the members' console sessions.")
group_app = typer.Typer(no_args_is_help=True, help="Manage the permission groups of members.")

_COLUMNS: Final = (
    Column("ID", "id"), Column("NAME", "name"), Column("GROUP", "group"), Column("STATUS", "status"),
    Column("PROJECTS", "projects"), Column("2FA", "has_second_factor"),
    Column("LAST SIGN-IN", "signed_in_at"), Column("INVITATION EXPIRES", "invitation_expires_at"),
    Column("INVITED BY", "invited_by"),
)  # fmt: skip
_SESSION_COLUMNS: Final = (
    Column("ID", "id"), Column("MEMBER", "member"), Column("LINK ISSUED BY", "issued_by"),
    Column("SIGNED IN", "created_at"), Column("LAST ACTIVE", "active_at"),
)  # fmt: skip
_GROUP_COLUMNS: Final = (
    Column("NAME", "name"),
    Column("BUILT-IN", "is_built_in"),
    Column("PERMISSIONS", "permissions"),
)

Member = Annotated[str, typer.Argument(help="Email address, user name or ID.")]
Group = Annotated[str, typer.Argument(help="Permission group name.")]
GroupOption = Annotated[str, typer.Option("--group", help="Permission group name.")]
Projects = Annotated[
    list[str] | None,
    typer.Option("--project", help="Limit the member to this project (name or ID). Repeatable."),
]


@app.command("list")
def list_members(as_json: JsonFlag = False) -> None:
    """List members and invitations."""
    print_all("/v1/members", _COLUMNS, as_json=as_json)


@app.command("invite")
def invite(
    email: Annotated[str, typer.Argument(help="Email address.")],
    group: GroupOption = "viewers",
    projects: Projects = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create or renew an invitation and print its link."""
    with open_client() as client:
        result = client.post(
            "/v1/members", {"email": email, "group": group, "projects": projects or None, "reason": reason}
        )
    message = f"Send this link to {result['name']}. The invitation expires in seven days."
    print_created(result, result["url"], message, as_json=as_json)


@app.command("update")
def update(member: Member, group: GroupOption, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Move a member to another permission group."""
    with open_client() as client:
        path = _find_path(client, "member", member.lower())
        result = client.put(f"{path}/group", {"group": group, "reason": reason})
    print_result(result, f"Moved {result['name']} to {group}.", as_json=as_json)


@app.command("limit")
def limit(
    member: Member,
    projects: Projects = None,
    lift: Annotated[bool, typer.Option("--lift", help="Show the member the whole workspace again.")] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Limit a member to the hosts, findings, reports and alerts of some projects."""
    if bool(projects) == lift:
        raise CommandError("Give either --project or --lift.", ExitCode.USAGE)
    with open_client() as client:
        path = _find_path(client, "member", member.lower())
        result = client.put(f"{path}/projects", {"projects": projects or None, "reason": reason})
    seen = ", ".join(projects) if projects else "the whole workspace"
    print_result(result, f"{result['name']} now sees {seen}.", as_json=as_json)


@app.command("link")
def link(member: Member, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Print a sign-in link for a member, valid for one hour."""
    with open_client() as client:
        path = _find_path(client, "member", member.lower())
        result = client.post(f"{path}/sign-in-link", {"reason": reason})
    print_created(result, result["url"], f"Send this link to {result['name']}.", as_json=as_json)


@app.command("remove")
def remove(member: Member, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Remove a member with their sessions and the credentials that they issued, or cancel an invitation."""
    with open_client() as client:
        result = client.delete(_find_path(client, "member", member.lower()), reason)
    print_result(result, f"Removed {result['name']}.", as_json=as_json)


@session_app.command("list")
def list_sessions(limit: Limit = 50, as_json: JsonFlag = False) -> None:
    """List open console sessions, newest first."""
    print_list(Listing("/v1/sessions", _SESSION_COLUMNS, limit, None, as_json))


@session_app.command("end")
def end_session(
    session: Annotated[str, typer.Argument(help="Session ID, from `runlane admin session list`.")],
    everywhere: Annotated[
        bool, typer.Option("--everywhere", help="Also end the member's other sessions and unused links.")
    ] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """End a console session."""
    with open_client() as client:
        path = f"/v1/sessions/{client.resolve('/v1/sessions', session)}"
        params = {"everywhere": everywhere, **({"reason": reason} if reason else {})}
        result = client.request("DELETE", path, params=params)
    ended = "all sessions" if everywhere else "a session"
    print_result(result, f"Ended {ended} of {result['member']}.", as_json=as_json)


@group_app.command("list")
def list_groups(as_json: JsonFlag = False) -> None:
    """List permission groups and their permissions."""
    print_all("/v1/permission-groups", _GROUP_COLUMNS, as_json=as_json)


@group_app.command("save")
def save_group(
    name: Group,
    permissions: Annotated[list[str], typer.Option("--permission", help="Permission to grant. Repeatable.")],
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a permission group or replace its permissions."""
    with open_client() as client:
        result = client.put(
            "/v1/permission-groups", {"name": name, "permissions": permissions, "reason": reason}
        )
    print_result(result, f"Saved permission group {name}.", as_json=as_json)


@group_app.command("delete")
def delete_group(name: Group, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a permission group that has no members."""
    with open_client() as client:
        result = client.delete(_find_path(client, "permission-group", name), reason)
    print_result(result, f"Deleted permission group {result['name']}.", as_json=as_json)


def _find_path(client: ApiClient, noun: str, text: str) -> str:
    for row in get_field(client.get(f"/v1/{noun}s"), "items", list[Json]):
        if text in (row["name"], row["id"], str(row["id"])[-8:]):
            return f"/v1/{noun}s/{row['id']}"
    message = f"{noun.replace('-', ' ').capitalize()} {text!r} not found."
    raise CommandError(message, ExitCode.NOT_FOUND, hint=f"runlane admin {noun} list")
