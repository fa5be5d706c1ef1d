"""The console's forms and filters, whose fields and validation come from the REST API's pydantic models."""

import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, Final
from uuid import UUID

import pydantic
from pydantic import BaseModel, ValidationError

from api.console.components import Block, Filters
from api.console.formatting import humanize, plural
from api.etags import etag
from api.schemas import ReasonRequest, RequestModel
from runlane.core.errors import Invalid
from runlane.db.pagination import MAX_LIMIT
from runlane.registry.runs.action_plans import ActionPlan
from runlane_sdk._values.validation import describe_problem
from runlane_sdk.scope import Scope

type Values = Mapping[str, Sequence[str]]
"""Submitted values by field name."""

MAX_UNTYPED_COUNT: Final = 1_000
"""An action on more rows than this is confirmed by typing their number."""

_NAIVE_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+")
_FLAG: Final = re.compile(
    r"`runlane [^`]*`|'[^' ]*'"  # A whole command stays, and so does a value that a user has entered.
    r"| \(--(?P<aside>[a-z-]+)[^)]*\)|`--(?P<quoted>[a-z-]+)[^`]*`|(?<= )--(?P<bare>[a-z-]+)"
)
_FLAG_FIELDS: Final = {"from": "from_step", "pivot": "pivots", "yes": "confirmed"}
"""The fields whose names differ from those of their flags."""
_INPUT_HINT: Final = re.compile(r"\. `--input [^`]*` gives JSON")
_INPUT_TYPES: Final = {
    "boolean": "checkbox",
    "integer": "number",
    "date-time": "datetime-local",
    "time": "time",
}


@dataclass(frozen=True)
class Field:
    """One input of an HTML form.

    Attributes that are not set, such as `label`, are taken from the matching field of the form's pydantic
    model.
    """

    name: str
    label: str = ""
    help: str | None = None
    _: KW_ONLY
    kind: str = ""
    """`select`, `checks`, `textarea`, `code` or the type of an `<input>`."""
    choices: Mapping[str, str] | None = None
    """Labels by value."""
    default: object = None
    is_required: bool = False
    autocomplete: str = "off"
    is_advanced: bool = False
    """Whether the field is folded under "More options"."""


REASON: Final = Field("reason", help="Recorded in the audit log.")
IDS: Final = Field("ids", "Selection", kind="hidden")


def scope_fields(current: Scope | None = None) -> list[Field]:
    """Return the inputs of a form whose model inherits `ScopeParams`. `current` has names, not IDs."""
    texts = {
        "target": ("Targets", "With all of their hosts. Separate values with commas."),
        "host": ("Hosts", "Such as www.example.com, *.dev.example.com or 192.0.2.0/28."),
        "tag": ("Tags", ""),
        "project": ("Projects", ""),
    }
    values = current.as_query() if current else {}
    return [Field(name, *texts[name], default=values.get(name)) for name in texts]


@dataclass(frozen=True)
class Done:
    """The result of a submitted form: a message, and the `path` of the page on which to show it.

    If `path` is None, the message is shown on the page that the user came from.
    """

    message: str
    path: str | None = None


@dataclass(frozen=True)
class Form:
    """A form that confirms a console action or collects its input.

    `text` tells the user what will happen. `submit` is called with the input as a validated instance of
    `model`. If `submit` returns a `Done`, `View` or `Response`, the user sees that result. Otherwise the user
    sees `message`.

    A field that holds a credential must have a name that starts with `secret`. This keeps its value out of
    the URL that restores the form after a session has expired.
    """

    text: str
    submit: Callable[[Any], Awaitable[object]]
    message: str = ""
    _: KW_ONLY
    model: type[BaseModel] = ReasonRequest
    fields: Sequence[Field] = (REASON,)
    count: int = 0
    """The number of rows that a destructive action affects."""
    preview: Block | list[Block | None] | None = None
    button: str = ""
    """The text of the submit button, if it is not the action's label."""
    can_validate: bool = False
    """Whether to offer a button that calls `submit` and rolls its changes back."""
    plan: Callable[[], Awaitable[ActionPlan | None]] | None = None
    """Previews the action for the current values. `submit` passes `Context.shown` on to the action."""
    can_replan: bool = False
    """Whether the plan depends on the fields, so that a button shows it again."""

    @property
    def preview_blocks(self) -> list[Block]:
        return list(filter(None, self.preview if isinstance(self.preview, list) else [self.preview]))

    @property
    def is_upload(self) -> bool:
        """Whether the form has a file. Its `submit` runs after the request's transaction has ended."""
        return any(field.kind == "file" for field in self.fields)

    @property
    def needs_typed_count(self) -> bool:
        return self.count > MAX_UNTYPED_COUNT


@lru_cache(maxsize=512)  # The model for a definition's inputs is made per request.
def _properties(model: type[BaseModel]) -> dict[str, dict[str, Any]]:
    """Return the JSON Schema of each field of a model, with references and optional types resolved."""
    schema = model.model_json_schema()

    def flatten(node: dict[str, Any]) -> dict[str, Any]:
        if "anyOf" in node:
            return flatten(node["anyOf"][0]) | node
        if "$ref" in node:
            return {**schema["$defs"][node["$ref"].rpartition("/")[2]], "description": "", **node}
        return node | {"enum": flatten(node["items"]).get("enum")} if "items" in node else node

    return {name: flatten(node) for name, node in schema["properties"].items()}


def describe(model: type[BaseModel], field: Field) -> Field:
    """Fill in a form field's missing label, help text, input type and choices from the model's schema."""
    schema = _properties(model)[field.name]
    choices = field.choices or {value: humanize(value) for value in schema.get("enum") or ()}
    kind = _INPUT_TYPES.get(schema.get("format") or schema.get("type", ""), "text")
    if choices:
        kind = "checks" if schema.get("type") == "array" else "select"
    return replace(
        field,
        label=field.label or humanize(field.name),
        help=schema.get("description", "").replace("`", "") if field.help is None else field.help,
        kind=field.kind or kind,
        choices=choices,
        default=schema.get("default") if field.default is None else field.default,
        is_required=field.is_required or model.model_fields[field.name].is_required(),
    )


def describe_filter(filters: Filters, name: str, selected: Sequence[str]) -> Field:
    """Return the control of a filter. Its choices show their counts and include the `selected` values."""
    field = Field(name, filters.labels.get(name, ""), choices=filters.choices.get(name))
    counts = filters.counts.get(name)
    choices = dict(describe(filters.model, field).choices or {value: value for value in counts or ()})
    if choices:
        is_list = _properties(filters.model)[name].get("type") == "array"
        for value in filter(None, ",".join(selected).split(",") if is_list else selected):
            choices.setdefault(value, value)
    if counts is not None:
        choices |= {
            value: f"{label} ({counts[value]:,})" for value, label in choices.items() if counts.get(value)
        }
    return describe(filters.model, replace(field, choices=choices))


def parse[ModelT: BaseModel](model: type[ModelT], values: Values) -> ModelT:
    """Convert submitted form or query values to an instance of `model`.

    Blank values count as not set, lists may be comma-separated, and times without a zone are UTC.
    The console's script converts a time that was entered in the reader's zone.

    Raises:
        Invalid: With a message for each invalid or unknown field.
    """
    data: dict[str, object] = {}
    errors = {}
    for name, submitted in values.items():
        schema = _properties(model).get(name)
        texts = [text for text in submitted if text.strip()]
        if schema is None:
            errors[name[:64]] = "Unknown parameter."
        elif texts and schema.get("type") == "array":
            data[name] = [part.strip() for text in texts for part in re.split("[,\n]", text) if part.strip()]
        elif len(texts) > 1:
            errors[name] = "Give only one value."
        elif texts:
            is_naive = schema.get("format") == "date-time" and _NAIVE_TIME.fullmatch(texts[0])
            data[name] = f"{texts[0]}Z" if is_naive else texts[0].strip(" ")
    if errors:
        raise invalid_fields(errors)
    return validate(model, data)


def validate[ModelT: BaseModel](model: type[ModelT], data: Mapping[str, object]) -> ModelT:
    """Build a model from user input, or raise `Invalid` with a message for each invalid field."""
    try:
        return model.model_validate(data)
    except ValidationError as error:
        messages = {str((*item["loc"], "")[0]): describe_problem(item) for item in error.errors()}
        raise invalid_fields(messages) from error


def invalid_fields(messages: dict[str, str]) -> Invalid:
    return Invalid("Some values are invalid.", code="request.invalid", fields=messages)


@contextmanager
def blame(name: str) -> Iterator[None]:
    """Show an `Invalid` error of the block beside the field `name`."""
    try:
        yield
    except Invalid as error:
        details = [f"{path}: {text}" for path, text in error.fields.items() if text != error.detail]
        raise Invalid(
            error.detail, code=error.code, fields={name: "\n".join(details) or error.detail}
        ) from error


def assign_errors(fields: Sequence[Field], errors: Mapping[str, str]) -> dict[str, str]:
    """Return validation errors keyed by form field name, so that each can be shown next to its field.

    For example, an error for `config.url` is assigned to the field `config_url` or `url`, and one for
    `scope.tags` to `tag`.
    """
    names = {field.name for field in fields}

    def find_field(path: str) -> str:
        candidates = (path.replace(".", "_"), *path.split(".")[::-1], *re.findall(r"scope\.(\w+)s", path))
        return next((name for name in candidates if name in names), path)

    assigned = {}
    for path, message in errors.items():
        nested = re.fullmatch(r"input\.([^.]+)\.(.+)", path)  # Within the JSON text of one input.
        if nested and (name := f"input_{nested[1]}") in names:
            assigned[name] = f"{nested[2]}: {message}"
        elif path.startswith("input.") and "input" in names:
            line = f"{path.removeprefix('input.')}: {message}"
            assigned["input"] = "\n".join(filter(None, (assigned.get("input"), line)))
        else:
            assigned[find_field(path)] = message
    return assigned


def name_fields(message: str, fields: Sequence[Field]) -> str:
    """Replace the CLI flags in a message that the API also returns with the labels of a form's fields."""
    labels = {field.name: field.label for field in fields if field.kind != "hidden"}

    def rename(match: re.Match[str]) -> str:
        flag = match["aside"] or match["quoted"] or match["bare"] or ""
        label = labels.get(_FLAG_FIELDS.get(flag, flag.replace("-", "_")))
        if not label:
            return match[0]
        return "" if match["aside"] else f"“{label}”"

    return _FLAG.sub(rename, _INPUT_HINT.sub("", message))


class Versioned(RequestModel):
    """The version that an edit form showed, so that saving cannot overwrite someone else's change."""

    version: int

    @property
    def etag(self) -> str:
        return etag(self.version)


class Selection(ReasonRequest):
    """The rows that are checked in a table."""

    ids: Annotated[list[UUID], pydantic.Field(max_length=MAX_LIMIT)]


def get_selection(values: Values) -> list[UUID]:
    """Return the distinct ids of the checked rows, or raise `Invalid` if there are none."""
    ids = parse(Selection, {"ids": values["ids"]}).ids if "ids" in values else []
    if not ids:
        raise Invalid("Nothing is selected. Go back and select at least one row.", code="selection.empty")
    return list(dict.fromkeys(ids))


def report_bulk(verb: str, changed: int, selected: int, noun: str, requirement: str) -> Done:
    """Build the message shown after a bulk action, such as `Cancelled 3 jobs. Skipped 1 (not running)`."""
    skipped = f" Skipped {selected - changed} (not {requirement})." if changed < selected else ""
    return Done(f"{verb} {plural(changed, noun)}.{skipped}")
