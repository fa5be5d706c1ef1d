"""Validation of payloads, inputs and sent values against a JSON Schema.

A server always has the package jsonschema. An application needs it only in its tests, so it is imported on
first use. Where it is missing, nothing is checked and a warning says so.
"""

import json
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, lru_cache, partial
from importlib.util import find_spec
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, cast

import pydantic_core
from pydantic_core import SchemaValidator, core_schema

from runlane_sdk._values.annotations import URL_SCHEMES
from runlane_sdk._values.validation import MAX_ERRORS, describe_problem, describe_unknown_field

if TYPE_CHECKING:
    from jsonschema import ValidationError
    from jsonschema.protocols import Validator

_HAS_JSONSCHEMA: Final = find_spec("jsonschema") is not None
FORMATS: Final = {
    "date": SchemaValidator(core_schema.date_schema()),
    "date-time": SchemaValidator(core_schema.datetime_schema()),
    "duration": SchemaValidator(core_schema.timedelta_schema()),
    "time": SchemaValidator(core_schema.time_schema()),
    "uri": SchemaValidator(core_schema.url_schema()),
    "uuid": SchemaValidator(core_schema.uuid_schema()),
}

_FIRST_ERRORS: Final = ContextVar[dict[tuple[int, int], "ValidationError | None"]]("first_errors")
"""For the value that is being checked, what each reference has found in each part. The keys are their IDs."""


@lru_cache(maxsize=1024)
def compile_pattern(pattern: str) -> SchemaValidator | None:
    """Compile a JSON Schema `pattern` with pydantic's regular expression engine, which runs in linear time.

    Returns None if the engine does not support the pattern. The server then skips that check and leaves it to
    the work item's handler.
    """
    with suppress(pydantic_core.SchemaError):
        return SchemaValidator(core_schema.str_schema(pattern=pattern))
    return None


def _can_check() -> bool:
    if not _HAS_JSONSCHEMA:
        warnings.warn(
            "This test does not check values against their JSON Schemas, as a server will. "
            "Install jsonschema, which is part of runlane-sdk[testing].",
            stacklevel=1,
        )
    return _HAS_JSONSCHEMA


@cache
def _build_validator_class(*, has_name_patterns: bool) -> Any:
    from jsonschema import Draft202012Validator, ValidationError, validators

    def check_text(parser: SchemaValidator | None, value: object) -> Iterator[ValidationError]:
        if parser is not None and isinstance(value, str) and not parser.isinstance_python(value):
            yield ValidationError("mismatch")

    def check_scheme(_validator: Any, schemes: object, value: object, _schema: Any) -> Iterator[Any]:
        is_url = isinstance(value, str) and isinstance(schemes, list)
        if is_url and str(value).strip().partition(":")[0].lower() not in cast("list[object]", schemes):
            yield ValidationError("mismatch")

    def check_reference(keyword: str, validator: Any, target: str, value: object, schema: Any) -> Any:
        """Check each part only once. The alternatives of a recursive union all lead to the same parts."""
        known = _FIRST_ERRORS.get()
        key = (id(schema), id(value))
        if key in known:
            yield from [copy_error(first)] if (first := known[key]) else ()
            return
        for error in Draft202012Validator.VALIDATORS[keyword](validator, target, value, schema):
            known.setdefault(key, copy_error(error))
            yield error
        known.setdefault(key, None)

    def copy_error(error: ValidationError) -> ValidationError:
        """An error's path grows as it is passed up."""
        rule = {name: getattr(error, name) for name in ("validator", "validator_value", "instance", "schema")}
        return ValidationError("mismatch", path=error.path, context=error.context, **rule)

    def check_tagged(validator: Any, choices: Any, value: object, schema: Any) -> Iterator[Any]:
        """Check only the alternative that a discriminator names, so that errors name their fields."""
        with suppress(LookupError, TypeError):
            tags = schema["discriminator"]
            chosen = {"$ref": tags["mapping"][cast("Any", value)[tags["propertyName"]]]}
            if chosen in choices:
                return cast("Iterator[Any]", validator.descend(value, choices[choices.index(chosen)]))
        return check_choices(validator, choices, value, is_exclusive=True)

    def check_choices(validator: Any, choices: Any, value: object, *, is_exclusive: bool) -> Iterator[Any]:
        """Keep only the first error of each alternative. A long list could otherwise give millions."""
        errors = []
        for index, choice in enumerate(choices):
            error = next(validator.descend(value, choice, schema_path=index), None)
            if not (error or is_exclusive):
                return
            errors += [error] if error else []
        if len(choices) - len(errors) != 1:
            yield ValidationError("mismatch", context=errors if len(errors) == len(choices) else ())

    def check_extra(validator: Any, extra: object, value: object, schema: Any) -> Iterator[Any]:
        """Match names with the linear engine. jsonschema would use `re`, which can take for ever."""
        if not isinstance(value, dict):
            return
        names = _list_extra_names(value, schema)
        if extra is False and names:
            yield ValidationError("mismatch")
        elif isinstance(extra, dict):
            for name in names:
                yield from validator.descend(value[name], extra, path=name)

    keywords = {
        "additionalProperties": check_extra,
        "anyOf": lambda validator, each, value, _: check_choices(validator, each, value, is_exclusive=False),
        "oneOf": check_tagged,
        **{keyword: partial(check_reference, keyword) for keyword in ("$ref", "$dynamicRef")},
        "pattern": lambda _, pattern, value, _schema: check_text(compile_pattern(pattern), value),
        "format": lambda _, name, value, _schema: check_text(FORMATS.get(name), value),
        URL_SCHEMES: check_scheme,
        # Left to the handler, because hostile input makes the first two slow and the third rounds floats.
        **dict.fromkeys(("patternProperties", "uniqueItems", "multipleOf"), lambda *_: ()),
    }
    if has_name_patterns:  # It would match them with `re`.
        keywords["unevaluatedProperties"] = lambda *_: ()
    return validators.extend(Draft202012Validator, keywords)


def _list_extra_names(value: Mapping[str, object], schema: Mapping[str, Any]) -> list[str]:
    known = schema.get("properties", ())
    patterns = [compile_pattern(each) for each in schema.get("patternProperties", ())]
    return [
        name
        for name in value
        if name not in known and all(each and not each.isinstance_python(name) for each in patterns)
    ]


@lru_cache(maxsize=1024)
def _build_validator(schema_json: bytes) -> "Validator":
    from referencing import Registry

    validator = _build_validator_class(has_name_patterns=b'"patternProperties"' in schema_json)
    return validator(json.loads(schema_json), registry=Registry())  # Fetches no remote $ref.


def compile_schema(schema: Mapping[str, Any]) -> Callable[[str], Iterable[tuple[str, str]]]:
    """Return a function that validates JSON text against a JSON Schema.

    It yields `(dotted field path, message)` for the first errors, in time that is proportional to the text.
    Messages omit the values, which may be secret.
    """
    if not _can_check():
        return lambda _: ()
    return partial(_find_errors, _build_validator(pydantic_core.to_json(schema)))


def check_schema(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a JSON Schema that a person has written, or raise `ValueError`."""
    if not _can_check():
        return schema
    from jsonschema import Draft202012Validator, SchemaError

    try:
        Draft202012Validator.check_schema(schema, format_checker=None)
    except SchemaError as error:
        raise ValueError(
            f"This is not a valid JSON Schema. Correct {error.json_path}: {error.message:.200}"
        ) from None
    return schema


def inline_root(schema: dict[str, Any]) -> dict[str, Any]:
    """Put an object's `properties` at the top of its schema. A recursive model has only a `$ref`."""
    if schema.keys() != {"$ref", "$defs"}:
        return schema
    root = schema["$defs"].get(schema["$ref"].removeprefix("#/$defs/"))
    return root | {"$defs": schema["$defs"]} if isinstance(root, dict) and "$defs" not in root else schema


def list_schema_errors(schema: Mapping[str, Any], value: object, path: str) -> dict[str, str]:
    """Validate JSON values against such a schema, and return messages by paths that begin with `path`."""
    if not _can_check():
        return {}
    from referencing.exceptions import Unresolvable

    try:
        errors = list(islice(compile_schema(schema)(json.dumps(value)), MAX_ERRORS))
    except (Unresolvable, RecursionError):
        return {path: "The schema has a `$ref` that leads nowhere. Correct the definition."}
    return {f"{path}.{inner[:200]}".rstrip("."): message for inner, message in errors}


def _find_errors(validator: "Validator", text: str) -> Iterator[tuple[str, str]]:
    token = _FIRST_ERRORS.set({})
    try:
        errors = list(islice(validator.iter_errors(json.loads(text)), MAX_ERRORS))
    finally:
        _FIRST_ERRORS.reset(token)
    for error in errors:
        path = [str(part) for part in error.absolute_path]
        if error.validator == "required":
            for name in error.validator_value:
                if name not in error.instance:
                    yield ".".join([*path, name]), describe_problem({"type": "missing"})
        elif error.validator == "additionalProperties":
            known = error.schema.get("properties", ())
            for name in _list_extra_names(error.instance, error.schema):
                yield ".".join([*path, name]), describe_unknown_field(name, known)
        else:
            yield ".".join(path), f"Input should match {' or '.join(islice(_list_rules(error), 20)):.200}"


def _list_rules(error: "ValidationError") -> Iterator[str]:
    """Yield the broken rule, or that of each alternative, such as `type: integer` and `type: null`."""
    if not error.context:
        yield f"{str(error.validator).removeprefix('x-')}: {error.validator_value}"
    for each in error.context:
        yield from _list_rules(each)
