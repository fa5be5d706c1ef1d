import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from runlane.tools import FanOut
from runlane.tools.adapters.adapter import BadTarget, ToolJob
from runlane.tools.adapters.options import ToolOptions
from runlane.tools.connectors.options import FlagOption, Option, option_value

_PLACEHOLDER: Final = re.compile(r"(--?[A-Za-z0-9][A-Za-z0-9_.-]*=?)?\{([a-z0-9]+(?::[a-z0-9_]+)?)\}")


def placeholder_error(
    argument: str, fans_out: FanOut, declared: Mapping[str, Option] | None, *, has_address: bool
) -> str | None:
    """Explain why an argument cannot be expanded, or return None. `declared` is None if it is invalid."""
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
    """Replace the placeholders in validated arguments with the values of one job.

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
            raise BadTarget(f"The connector needs target.{name}, but the job has none.")
        elif str(value).startswith("-"):
            raise BadTarget(f"The value of {{{name}}} must not start with a hyphen.")
        else:
            yield f"{prefix}{value}"


def _option_name(placeholder: str) -> str:
    """Return the name of the option that a placeholder refers to, or an empty string."""
    is_option = placeholder == "ports" or placeholder.startswith("option:")
    return placeholder.removeprefix("option:") if is_option else ""
