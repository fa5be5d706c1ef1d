"""Options and argument parsers shared by several command groups."""

import inspect
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.core.parsed_text import parse_json
from runlane_sdk._values.durations import count_seconds

DEFAULT_DEFINITION = "domain_discovery"
PRIORITIES: Final = choices("runlane.registry.lifecycle.states:Priority")
SEVERITIES: Final = choices("runlane.core.severities:RecordSeverity")
GROUPS: Final = choices("runlane.workspaces.members:BUILT_IN_GROUPS")


def parse_seconds(text: str) -> int:
    """Convert `90`, `30s`, `15m`, `24h` or `7d` to seconds, or raise ValueError."""
    seconds = count_seconds(f"{text}s" if text.isdecimal() else text)
    if seconds is None:
        raise ValueError("Use seconds, or a duration such as 15m, 24h or 7d")
    return seconds


def parse_time(text: str) -> str:
    """Convert an age such as `24h` to a timestamp. Return other input unchanged."""
    if not re.fullmatch(r"\d{1,5}[smhd]", text):
        return text
    return (datetime.now(UTC) - timedelta(seconds=parse_seconds(text))).isoformat()


def duration_option(summary: str) -> Any:
    """Declare an option whose value the command receives in seconds."""
    return typer.Option(
        parser=parse_seconds, metavar="DURATION", help=f"{summary} For example: 90s, 12h or 7d."
    )


Since = Annotated[
    str | None,
    typer.Option(
        parser=parse_time, metavar="TIME", help="Start of the time range: ISO 8601, or an age such as 24h."
    ),
]
Until = Annotated[
    str | None,
    typer.Option(
        parser=parse_time, metavar="TIME", help="End of the time range, in the same format as --since."
    ),
]
Timeout = Annotated[float | None, typer.Option("--timeout", min=0, help="Maximum time to wait, in seconds.")]
Reason = Annotated[str | None, typer.Option("--reason", help="Reason to record in the audit log.")]
Apps = Annotated[
    list[str] | None,
    typer.Option(
        "--app", metavar="MODULE", help="Python module that defines your workflows and tasks. Repeatable."
    ),
]
AppDir = Annotated[
    Path | None,
    typer.Option("--app-dir", exists=True, file_okay=False, help="Directory to import --app from."),
]
Reload = Annotated[
    bool, typer.Option("--reload", help="Reload the workflows and tasks when their files change.")
]
WorkerWorkspaces = Annotated[
    list[str] | None,
    typer.Option(
        "--workspace",
        metavar="NAME",
        help="A workspace that the application's workers serve. Repeatable. Not needed if there is only one.",
    ),
]
AllWorkspaces = Annotated[
    bool, typer.Option("--all-workspaces", help="Let them serve all workspaces, including future ones.")
]
AppPython = Annotated[
    str | None,
    typer.Option(
        "--python",
        help="Python interpreter for --app. Defaults to the active virtualenv, or else to the "
        "environment that uv would use in the application's directory.",
    ),
]
EnvFile = Annotated[
    Path | None,
    typer.Option(
        "--env-file",
        exists=True,
        dir_okay=False,
        help="Load environment variables from this file. Variables that are already set take precedence.",
    ),
]
JsonFlag = Annotated[bool, typer.Option("--json", help="Print the output as JSON.")]
Limit = Annotated[int, typer.Option("--limit", min=1, max=100_000, help="Maximum number of rows.")]
InNetwork = Annotated[
    str | None, typer.Option("--in-network", help="Apply only to this internal network (name or ID).")
]
Sort = Annotated[
    str | None, typer.Option("--sort", help="Sort field; prefix with - for descending, as in -created_at.")
]


RunId = Annotated[str, typer.Argument(help="Run ID, ID suffix, key or @last.")]
Definition = Annotated[
    str,
    typer.Option("--definition", "-d", help="The workflow to run: a name, or a YAML or JSON file."),
]
Options = Annotated[
    list[str] | None,
    typer.Option(
        "--set", help="Override a step's option, as STEP.OPTION=VALUE. Use * for all steps. Repeatable."
    ),
]
Tags = Annotated[list[str], typer.Argument(help="Tags to add. Prefix a tag with ^ to remove it instead.")]
HostRef = Annotated[str, typer.Argument(help="Host name, IP address, ID or ID suffix.")]
JobId = Annotated[str, typer.Argument(help="Job ID, ID suffix or @last.")]
PlatformFlag = Annotated[
    bool, typer.Option("--platform", help="Apply to all workspaces. Requires a platform key.")
]
Toolset = Annotated[str | None, typer.Option("--toolset", help="Apply only to this toolset.")]
Allow = Annotated[
    list[str] | None,
    typer.Option("--allow", metavar="CIDR", help="Allow scanning this non-public range. Repeatable."),
]


_SCOPE_OPTIONS: Final = {
    "target": typer.Option(
        "--target", "-t", help="Select a target (by value or ID) and all of its hosts. Repeatable."
    ),
    "host": typer.Option("--host", help="Select hosts by name, address, *.DOMAIN or CIDR. Repeatable."),
    "tag": typer.Option("--tag", help="Select the targets and hosts with this tag. Repeatable."),
    "project": typer.Option("--project", help="Select the hosts of this project (name or ID). Repeatable."),
}


def with_scope(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's parameter `scope` with the options --target, --host, --tag and --project.

    The command receives them in the form of a request body, such as `{"tags": ["shop"]}`, or `{}`.
    """

    @wraps(command)
    def run(**options: Any) -> None:
        scope = {f"{name}s": values for name in _SCOPE_OPTIONS if (values := options.pop(name))}
        if "targets" in scope:
            scope["targets"] = [expand_target(text) for text in scope["targets"]]
        command(scope=scope, **options)

    added = {name: Annotated[list[str] | None, option] for name, option in _SCOPE_OPTIONS.items()}
    return replace_parameter(run, "scope", added)


def with_event_filter(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's parameter `event_filter` with --type, --min-severity and the options of a scope.

    The command receives those that are set in the form of a request body, such as `{"types": ["job.*"]}`.
    """

    @wraps(command)
    def run(**options: Any) -> None:
        given = {name: value for name in added if (value := options.pop(name))}
        command(event_filter=given, **options)

    types = typer.Option("--type", help="An event type, or a pattern such as 'job.*'. Repeatable.")
    severity = typer.Option("--min-severity", help=f"{SEVERITIES}.")
    added = {
        "types": Annotated[list[str] | None, types],
        "min_severity": Annotated[str | None, severity],
        "scope": Json,
    }
    return with_scope(replace_parameter(run, "event_filter", added))


def replace_parameter(
    run: Callable[..., None], name: str, annotations: Mapping[str, object]
) -> Callable[..., None]:
    """Give `run` the signature that Typer reads, with keyword parameters in place of the parameter `name`."""
    kind = inspect.Parameter.KEYWORD_ONLY
    added = [inspect.Parameter(key, kind, default=None, annotation=each) for key, each in annotations.items()]
    own = [each.replace(kind=kind) for each in inspect.signature(run).parameters.values()]
    parameters = [each for parameter in own for each in (added if parameter.name == name else [parameter])]
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return run


def expand_target(text: str) -> str:
    """Expand `@last` or an ID suffix to a target's ID. The API looks up everything else."""
    if not re.fullmatch(r"@last|…?[0-9a-fA-F-]{1,35}", text):
        return text
    with open_client() as client:
        return client.resolve("/v1/targets", text)


def scope_query(scope: Json) -> dict[str, list[str]]:
    """Convert the scope that `with_scope` passes to query parameters."""
    return {kind.removesuffix("s"): get_field(scope, kind, list[str]) for kind in scope}


def new_run(definition: str, options: list[str] | None) -> Json:
    """Convert a definition and its `step.option=value` options into API fields for starting a run."""
    return {"definition": read_definition(definition), "config": parse_options(options or [])}


def split_tags(tags: list[str]) -> Json:
    """Return the fields `add` and `remove` of a request body for the argument `Tags`."""
    return {
        "add": [each for each in tags if not each.startswith("^")],
        "remove": [each[1:] for each in tags if each.startswith("^")],
    }


def require_scope(scope: Json) -> Json:
    """Return the request field `scope`, or raise `CommandError` if no option has set it."""
    if not scope:
        raise CommandError("Select the hosts with --target, --host, --tag or --project.", ExitCode.USAGE)
    return {"scope": scope}


Inputs = Annotated[
    list[str] | None,
    typer.Option(
        "--input",
        help="The workflow's input: NAME=VALUE, which gets the field's type, NAME:=JSON, or a whole JSON "
        "object. Repeatable.",
    ),
]
RunKey = Annotated[
    str | None,
    typer.Option("--key", help="Deduplication key. No run starts while an unfinished run has the same key."),
]
RunTimeout = Annotated[int | None, duration_option("Fail a run that takes longer.")]


def select_run_scope(definition: str, scope: Json) -> Json:
    """Return the request field `scope` of a run. Without a workflow, it is a scan and needs hosts."""
    if definition == DEFAULT_DEFINITION and not scope:
        detail = "Name a workflow or, for a scan, select the hosts with --target, --host, --tag or --project."
        raise CommandError(detail, ExitCode.USAGE, hint="runlane workflow list")
    return {"scope": scope}


def read_inputs(client: ApiClient, definition: object, inputs: list[str] | None) -> Json:
    """Like `parse_inputs`, with the schema of a workflow's document, or of the saved one with this name."""
    document: Any = definition
    if inputs and isinstance(definition, str):
        document = {}
        with suppress(CommandError):  # The key may not read workflows. Starting reports an unknown one.
            document = client.get(f"/v1/definitions/{client.resolve_name('/v1/definitions', definition)}")[
                "body"
            ]
    if not (inputs and isinstance(document, dict)):
        return parse_inputs(inputs or [])
    return parse_inputs(inputs, document.get("input_schema") or {"properties": document.get("inputs") or {}})


def _takes_text(field: object, models: Mapping[str, Any]) -> bool:
    from runlane_sdk._engine.run_keys import resolve_schema

    rules = resolve_schema(field, models)
    if members := rules.get("anyOf") or rules.get("oneOf"):
        return any(_takes_text(each, models) for each in members)
    if "enum" in rules:
        return any(isinstance(each, str) for each in rules["enum"])
    return "string" in rules.get("type", "string")


def _read_text(text: str, field: object, models: Mapping[str, Any]) -> object:
    """Text that the field cannot take is sent as it is, so that the API says what is wrong."""
    if not _takes_text(field, models):
        with suppress(ValueError):
            return parse_json(text.lower() if text.lower() in ("true", "false") else text)
    return text


def parse_inputs(inputs: list[str], schema: Mapping[str, Any] = {}) -> Json:
    """Parse the values of `Inputs`, or raise `CommandError`. A text field gets text, even if it is 1.10."""
    found: Json = {}
    for text in inputs:
        name, equals, value = text.partition("=")
        try:
            if text.lstrip().startswith("{"):
                found |= parse_json(text)
            elif not (equals and name.rstrip(":")):
                raise ValueError("there is no NAME=")  # noqa: TRY301
            elif name.endswith(":"):
                found[name.removesuffix(":")] = parse_json(value)
            else:
                found[name] = _read_text(
                    value, schema.get("properties", {}).get(name), schema.get("$defs", {})
                )
        except ValueError as error:
            detail = f"--input expects NAME=TEXT, NAME:=JSON or a JSON object, but got {text!r}: {error}."
            raise CommandError(detail, ExitCode.USAGE) from None
    return found


def split_pairs(flag: str, texts: list[str] | None) -> list[tuple[str, str]]:
    """Split the `KEY=VALUE` values of a repeatable option, or raise `CommandError`."""
    for text in texts or ():
        if text.find("=") < 1:
            raise CommandError(f"{flag} expects KEY=VALUE, but got {text!r}.", ExitCode.USAGE)
    return [(key, value) for key, _, value in (text.partition("=") for text in texts or ())]


def parse_pairs(flag: str, texts: list[str] | None) -> Iterator[tuple[str, object]]:
    """Like `split_pairs`, but decode the values that are valid JSON."""
    for key, text in split_pairs(flag, texts):
        try:
            yield key, parse_json(text)
        except ValueError:
            yield key, text


def parse_options(options: list[str]) -> dict[str, dict[str, object]]:
    """Parse `step.option=value` pairs. Values that are not valid JSON are kept as strings.

    Raises:
        CommandError: A pair is malformed.
    """
    config: dict[str, dict[str, object]] = {}
    for path, value in parse_pairs("--set", options):
        step, _, option = path.partition(".")
        if not (step and option):
            raise CommandError(f"--set expects STEP.OPTION=VALUE, but got the key {path!r}.", ExitCode.USAGE)
        config.setdefault(step, {})[option] = value
    return config


def is_file_argument(text: str) -> bool:
    """Return whether an argument is a file: it begins with `@`, `./`, `../` or `/`, or is YAML or JSON."""
    return text.startswith(("@", "./", "../", "/")) or text.lower().endswith((".yaml", ".yml", ".json"))


def read_definition(text: str) -> object:
    """Resolve a definition argument: load a file, and return a plain name unchanged.

    Raises:
        CommandError: The file cannot be read.
    """
    if not is_file_argument(text):
        return text
    path = text.removeprefix("@")
    from runlane.registry.definitions.model import load_definition

    try:
        source = sys.stdin.buffer.read() if text == "@-" else Path(path).read_bytes()
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.", ExitCode.USAGE) from error
    document = load_definition(source)
    return document if "jobs" in document else document.get("body", document)  # From `show --json`.


def without_none(**values: str | None) -> dict[str, str]:
    """Return the keyword arguments whose values are not None."""
    return {name: value for name, value in values.items() if value is not None}


def confirm_cancel(noun: str, filters: Mapping[str, str], *, yes: bool) -> None:
    """Ask the user to confirm a bulk cancellation. Without a terminal, fail unless --yes was given."""
    if yes:
        return
    conditions = " ".join(f"{name}={value}" for name, value in filters.items())
    if not sys.stdin.isatty():
        raise CommandError(
            f"This would cancel every {noun} that matches {conditions}. Confirm with --yes.", ExitCode.USAGE
        )
    typer.confirm(f"Cancel every {noun} with {conditions}?", abort=True, err=True)


def export_app_options(apps: list[str] | None, directory: Path | None, env_file: Path | None = None) -> None:
    """Set the `RUNLANE_WORK_*` environment variables that tell workers where the user's task code is.

    Child processes inherit the variables. If an argument is None, its variable is not changed.

    Raises:
        CommandError: `env_file` is not text.
    """
    if env_file:
        from dotenv import load_dotenv

        try:
            load_dotenv(env_file)
        except ValueError:
            raise CommandError(
                f"--env-file {env_file} is not text. Save it as UTF-8.", ExitCode.USAGE
            ) from None
    values = {"APPS": ",".join(apps or ()), "APP_DIR": directory}
    os.environ.update({f"RUNLANE_WORK_{name}": str(value) for name, value in values.items() if value})


Changed = Annotated[
    bool | None,
    typer.Option(
        "--changed/--complete",
        help="Scan incrementally: check only open findings and whatever is new, changed or due for a "
        "recheck. This is the default for schedules.",
    ),
]
MaxAge = Annotated[
    int | None,
    typer.Option(
        "--max-age",
        metavar="DAYS",
        min=1,
        help="With --changed, recheck unchanged services after this many days (default: 7).",
    ),
]


def by_change(changed: bool | None, max_age: int | None) -> Json:
    """Return the request fields for `--changed` and `--max-age`, which implies it."""
    if max_age is None:
        return {} if changed is None else {"changed": changed}
    if changed is False:
        raise CommandError(f"--max-age {max_age} conflicts with --complete. Remove one.", ExitCode.USAGE)
    return {"changed": True, "max_age_days": max_age}
