"""The `runlane api` command, which sends any request to the REST API."""

import json
import re
import sys
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Annotated, Final
from urllib.parse import parse_qsl

import typer

from runlane.cli.client import NAMED_COLLECTIONS, ApiClient, Json, Query, get_field, load_profile, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import parse_pairs, split_pairs
from runlane.cli.output import Column, escape_controls, note, print_rows

_ROOT: Final = "/v1"
_METHODS: Final = ("GET", "POST", "PUT", "PATCH", "DELETE")
_SHORT_ID: Final = re.compile(r"@last|[0-9a-f]{8}")
_ROUTE_COLUMNS: Final = (Column("ROUTE", "route"), Column("DESCRIPTION", "description", first_line_only=True))


def api(
    method: Annotated[
        str | None, typer.Argument(metavar="METHOD", help=f"One of {', '.join(_METHODS)}.")
    ] = None,
    path: Annotated[
        str | None,
        typer.Argument(
            metavar="PATH", help="The route, such as runs/@last/progress. The /v1/ prefix is optional."
        ),
    ] = None,
    texts: Annotated[
        list[str] | None,
        typer.Option(
            "--raw-field", "-f", metavar="KEY=TEXT", help="Add a string field to the request. Repeatable."
        ),
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--field",
            "-F",
            metavar="KEY=JSON",
            help="Add a JSON field: a number, boolean, list or object. Repeatable.",
        ),
    ] = None,
    file: Annotated[
        typer.FileBinaryRead | None,
        typer.Option(
            "--input", metavar="FILE", help="Read the request body from this file, or - for standard input."
        ),
    ] = None,
    paginate: Annotated[bool, typer.Option("--paginate", help="Fetch every page of a list.")] = False,
) -> None:
    """Send a request to the REST API. Without arguments, list the routes.

    Fields form the JSON body. With GET, DELETE or --input, they are query parameters. An ID in the path may
    be @last or the 8 characters that tables show. The response goes to standard output.
    """
    if method is None:
        with open_client() as client:
            print_rows(_list_routes(client), _ROUTE_COLUMNS)
        note(f"Their parameters and fields are described at {load_profile().api_url}/docs.")
        return
    if (method := method.upper()) not in _METHODS or path is None:
        message = f"Give a method ({', '.join(_METHODS)}) and a path, as in `runlane api GET runs`."
        raise CommandError(message, ExitCode.USAGE, hint="runlane api  # Lists the routes")
    if (paginate and method != "GET") or (file and method in ("GET", "DELETE")):
        raise CommandError(f"{method} does not take {'--input' if file else '--paginate'}.", ExitCode.USAGE)
    path, _, query_text = path.partition("?")
    segments = _split_path(path)
    parameters = parse_qsl(query_text, keep_blank_values=True)
    body = file.read() if file else None
    if file or method in ("GET", "DELETE"):
        parameters += split_pairs("-f", texts) + split_pairs("-F", values)
    else:
        body = _encode_fields([*split_pairs("-f", texts), *parse_pairs("-F", values)])
    query = {key: [value for name, value in parameters if name == key] for key, _ in parameters}
    with open_client() as client:
        try:
            _send(client, method, _expand_ids(client, segments), query, body, paginate=paginate)
        except CommandError as error:
            if error.cause.code not in ("not_found", "method_not_allowed"):
                raise
            raise _unknown_route(client, f"{method} {'/'.join(segments)}", error) from error


def _split_path(path: str) -> list[str]:
    """Return the segments below the API's root. A URL is refused, so the key goes to no other host."""
    segments = path.strip("/").removeprefix("v1/").split("/")
    if {"", ".", ".."} & {*segments} or not path.isprintable():
        raise CommandError(f"{path!r} is not a path of the API, such as runs/@last.", ExitCode.USAGE)
    return segments


def _expand_ids(client: ApiClient, segments: Sequence[str]) -> str:
    path = _ROOT
    for segment in segments:
        is_short_id = _SHORT_ID.fullmatch(segment) and path.rpartition("/")[2] not in NAMED_COLLECTIONS
        path += f"/{client.resolve(path, segment) if is_short_id else segment}"
    return path


def _encode_fields(fields: Sequence[tuple[str, object]]) -> bytes:
    keys = [key for key, _ in fields]
    if repeated := next((key for key in keys if keys.count(key) > 1), None):
        raise CommandError(
            f"""{repeated!r} is repeated. Send a list as -F '{repeated}=["a", "b"]'.""", ExitCode.USAGE
        )
    return json.dumps(dict(fields)).encode()


def _send(
    client: ApiClient, method: str, path: str, query: Query, body: bytes | None, *, paginate: bool
) -> None:
    if paginate:
        _print_json({"items": list(client.items(path, query))})
    elif method == "GET":
        _download(client, path, query)
    else:
        headers = {"Content-Type": "application/json"}  # Uploads ignore it.
        if method == "PATCH":
            headers["If-Match"] = f'"{client.get(path).get("version")}"'
        _print_json(client.request(method, path, params=query, content=body, headers=headers))


def _download(client: ApiClient, path: str, query: Query) -> None:
    """Copy a response to a pipe unchanged, or show it safely on a terminal. Streams last until Ctrl-C."""
    with client.streamed(path, query) as response:
        media_type = response.headers.get("content-type", "")
        if not sys.stdout.isatty():
            for chunk in response.iter_bytes():
                sys.stdout.buffer.write(chunk)
                sys.stdout.buffer.flush()
        elif media_type.startswith("application/json"):
            _print_json(json.loads(response.read()))
        elif media_type.startswith("image/"):
            raise CommandError(f"The response is {media_type}. Redirect it to a file.", ExitCode.USAGE)
        else:
            for line in response.iter_lines():
                print(escape_controls(line), flush=True)


def _print_json(value: object) -> None:
    print(json.dumps(value, indent=2 if sys.stdout.isatty() else None))


def _list_routes(client: ApiClient) -> list[Json]:
    paths = get_field(client.get(f"{_ROOT}/openapi.json"), "paths", dict[str, dict[str, Json]])
    return [
        operation | {"route": f"{method.upper()} {path.removeprefix(f'{_ROOT}/')}"}
        for path, operations in paths.items()
        for method, operation in operations.items()
        if path.startswith(_ROOT)
    ]


def _unknown_route(client: ApiClient, route: str, error: CommandError) -> CommandError:
    routes = [str(each["route"]) for each in _list_routes(client)]
    similar = get_close_matches(re.sub(r"(?<=/)(@last|[0-9a-f-]{8,})", "{id}", route), routes, n=5)
    lines = [f"The API has no route {route}.", *(f"  similar: {each}" for each in similar)]
    return CommandError("\n".join(lines), error.exit_code, hint="runlane api  # Lists the routes")
