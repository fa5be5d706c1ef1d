"""The options of a connector, and the placeholders in its command line.

A placeholder must be a whole argument, as in `{host}`, or follow an option name, as in `--target={host}`. A
substituted value must not start with a hyphen, so a target can never be mistaken for an option.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final, Literal

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, field_validator

from runlane.scanning.tools import FanOut
from runlane.scanning.tools.adapters.adapter import BadTarget, ToolJob
from runlane.scanning.tools.adapters.options import (
    COMMON,
    FLAG,
    PORTS,
    OptionType,
    ToolOptions,
    choice,
    integer,
)
from runlane.scanning.tools.portlists import format_ports
from runlane_sdk._values.validation import StrictModel, raise_nested

_MAX_INTEGER: Final = 2**31 - 1
_Integer = Annotated[int, Field(ge=0, le=_MAX_INTEGER)]
_Word = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.,-]{0,63}$")]

_PLACEHOLDER: Final = re.compile(r"(--?[A-Za-z0-9][A-Za-z0-9_.-]*=?)?\{([a-z0-9]+(?::[a-z0-9_]+)?)\}")


def require_printable(text: str) -> str:
    """Return `text`, or raise `ValueError` if it contains line breaks or control characters."""
    if not text.isprintable():
        raise ValueError("The value must be a single line of printable characters")
    return text


ShortArgument = Annotated[str, Field(min_length=1, max_length=200), AfterValidator(require_printable)]


class IntegerOption(StrictModel):
    """A connector option whose value is an integer from `low` to `high`, inclusive."""

    type: Literal["integer"]
    low: _Integer = 0
    high: _Integer = _MAX_INTEGER
    default: _Integer

    @field_validator("high", "default")
    @classmethod
    def _check_range(cls, value: int, info: ValidationInfo) -> int:
        low, high = info.data.get("low", 0), info.data.get("high", _MAX_INTEGER)
        if not low <= value <= high:
            raise ValueError(f"Use an integer from {low} to {high}")
        return value


class ChoiceOption(StrictModel):
    """A connector option whose value is one of the words listed in its `of` field."""

    type: Literal["choice"]
    of: list[_Word] = Field(min_length=1, max_length=32)
    default: _Word

    @field_validator("default")
    @classmethod
    def _check_listed(cls, value: str, info: ValidationInfo) -> str:
        if value not in info.data.get("of", [value]):
            raise ValueError(
                "The option's default must be one of its allowed values, which are listed in its 'of' field"
            )
        return value


class FlagOption(StrictModel):
    """A boolean connector option that adds the arguments `argv` to the command line when it is true."""

    type: Literal["flag"]
    default: bool = False
    argv: list[ShortArgument] = Field([], max_length=16)


class PortsOption(StrictModel):
    """A connector option whose value is a list of ports. It defaults to the ports of a default scan."""

    type: Literal["ports"]


type Option = IntegerOption | ChoiceOption | FlagOption | PortsOption

_MODELS: Final[Mapping[str, type[Option]]] = {
    "integer": IntegerOption,
    "choice": ChoiceOption,
    "flag": FlagOption,
    "ports": PortsOption,
}


def _parse_option(raw: object) -> Option:
    # Left to itself, a discriminated union inserts its tag into error paths: options.rate.integer.low.
    tag = raw.get("type") if isinstance(raw, dict) else None
    if not isinstance(tag, str) or tag not in _MODELS:
        raise_nested({"type": f"An option is an object whose type is one of: {', '.join(_MODELS)}"})
    return _MODELS[str(tag)].model_validate(raw)


def _check_name(name: str) -> str:
    if name in COMMON:
        raise ValueError("This name is reserved for an option that all tools accept; choose another name")
    return name


def _check_port_options(options: dict[str, Option]) -> dict[str, Option]:
    # A job's part of the ports replaces the option `ports`, and only the type `ports` validates it.
    names = [name for name, option in options.items() if (option.type == "ports") != (name == "ports")]
    raise_nested(dict.fromkeys(names, "An option of type 'ports' must be named 'ports', and no other may be"))
    return options


DeclaredOptions = Annotated[
    dict[
        Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]{0,31}$"), AfterValidator(_check_name)],
        Annotated[Option, Field(discriminator="type"), BeforeValidator(_parse_option)],
    ],
    Field(max_length=32, json_schema_extra={"additionalProperties": False}),
    AfterValidator(_check_port_options),
]


def option_type(option: Option) -> OptionType:
    """Return the pydantic type that validates the values a step may give a connector's option."""
    if option.type == "integer":
        return integer(option.low, option.high)
    if option.type == "choice":
        return choice(*option.of)
    return FLAG if option.type == "flag" else PORTS


def option_value(name: str, option: Option, options: ToolOptions) -> object:
    """Return the value that a step gives a connector's option, or else the option's default.

    Ports that are excluded from scanning are removed from a port list.

    Raises:
        BadTarget: Every port is excluded.
    """
    if option.type != "ports":
        value = options.values.get(name)
        return option.default if value is None else value
    if ports := format_ports(options.ports(name)):
        return ports
    raise BadTarget("There is nothing to scan because every port is excluded.")


def placeholder_error(
    argument: str, fans_out: FanOut, declared: Mapping[str, Option] | None, *, has_address: bool
) -> str | None:
    """Return an error message if a connector's argument has an invalid placeholder, or else None.

    `declared` holds the connector's options. Pass None to skip checking that `{option:name}` refers to one of
    them.
    """
    if "{" not in argument and "}" not in argument:
        return None
    found = _PLACEHOLDER.fullmatch(argument)
    if found is None:
        return "A placeholder must be a whole argument or follow an option name, as in --name={host}"
    prefix, name = found.groups()
    option = _option_name(name)
    if prefix and (name == "ipv6" or isinstance((declared or {}).get(option), FlagOption)):
        return "This placeholder expands to its own arguments; remove the prefix"
    if option:
        return None if declared is None or option in declared else "Declare this option under 'options'"
    if name == "address" and not has_address:
        return "This placeholder requires 'network: targets'"
    if name == "port" and fans_out not in {FanOut.SERVICES, FanOut.WEB_SERVICES}:
        return "This placeholder requires 'fans_out: services' or 'fans_out: web_services'"
    if name == "url" and fans_out is not FanOut.WEB_SERVICES:
        return "This placeholder requires 'fans_out: web_services'"
    if name not in {"host", "address", "port", "url", "ipv6"}:
        return "Use one of {host}, {address}, {port}, {url}, {ports}, {ipv6} or {option:name}"
    return None


def expand_arguments(
    arguments: Sequence[str],
    job: ToolJob,
    options: ToolOptions,
    *,
    declared: Mapping[str, Option],
    ipv6: Sequence[str],
) -> Iterator[str]:
    """Replace placeholders such as `{host}` in a connector's arguments with the values of one job.

    Raises:
        BadTarget: A value is missing or starts with a hyphen.
    """
    target = {"host": job.host, "address": job.address, "port": job.port, "url": job.url}
    for argument in arguments:
        found = _PLACEHOLDER.fullmatch(argument)
        if found is None:
            yield argument
            continue
        prefix, name = found.groups("")
        option = declared.get(_option_name(name))
        value = option_value(_option_name(name), option, options) if option else target.get(name)
        if name == "ipv6":
            yield from ipv6 if ":" in (job.address or job.host) else ()
        elif isinstance(option, FlagOption):
            yield from option.argv if value else ()
        elif value is None:
            raise BadTarget(
                f"The connector's command line contains the placeholder {{{name}}}, but this job has no "
                "value for it."
            )
        elif str(value).startswith("-"):
            raise BadTarget(
                f"The value of {{{name}}} must not start with a hyphen, because the connector would read it "
                "as a command-line option."
            )
        else:
            yield f"{prefix}{value}"


def _option_name(placeholder: str) -> str:
    """Return the name of the option that a placeholder refers to, or an empty string."""
    is_option = placeholder == "ports" or placeholder.startswith("option:")
    return placeholder.removeprefix("option:") if is_option else ""
