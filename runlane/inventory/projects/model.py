"""The rules that select a project's assets, and their normalization. This module does no I/O.

An asset belongs to a project if it matches any of the project's rules. Rule values are compared as text in
SQL, so different spellings of the same value must be normalized to one.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_network
from typing import Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.core.hosts import MalformedHost, normalize_name
from runlane.core.severities import RecordSeverity
from runlane.scanning.tools.targets import check_tags

MAX_RULES: Final = 100
MAX_DAYS_TO_FIX: Final = 3_650

_MAX_PORT: Final = 65_535
_MAX_TECHNOLOGY: Final = 200


class RuleKind(StrEnum):
    """The property of a host that a project's membership rule tests."""

    DOMAIN = "domain"
    """The asset's name is this domain or one of its subdomains."""
    CIDR = "cidr"
    """One of the asset's addresses is in this network."""
    TARGET = "target"
    """The asset belongs to this target."""
    TAG = "tag"
    """The asset or one of its targets has this tag."""
    PORT = "port"
    """The asset has a service on this port."""
    TECHNOLOGY = "technology"
    """One of the asset's services uses this technology."""
    SEVERITY = "severity"
    """The asset has an open finding of at least this severity."""


@dataclass(frozen=True, slots=True, order=True)
class MembershipRule:
    """A rule that selects hosts for a project. It refers to targets by ID."""

    kind: RuleKind
    value: str


_HINTS: Final = {
    RuleKind.CIDR: "Use a CIDR without host bits, such as 192.0.2.0/24.",
    RuleKind.TARGET: "Use the target's id.",
    RuleKind.PORT: f"Use a number from 1 to {_MAX_PORT}.",
    RuleKind.TECHNOLOGY: f"Use 1 to {_MAX_TECHNOLOGY} characters.",
    RuleKind.SEVERITY: f"Use one of: {', '.join(RecordSeverity)}.",
}


def parse_rules(rules: Sequence[MembershipRule]) -> tuple[dict[str, MembershipRule], dict[str, str]]:
    """Normalize project rules. Return `(valid rules, error messages)`, both keyed by field path."""
    errors: dict[str, str] = {}
    if not rules:
        errors["rules"] = "A project needs at least one rule."
    if len(rules) > MAX_RULES:
        return {}, {"rules": f"A project can have at most {MAX_RULES} rules, not {len(rules)}."}
    parsed: dict[str, MembershipRule] = {}
    for number, rule in enumerate(rules):
        path = f"rules.{number}.value"
        try:
            parsed[path] = MembershipRule(rule.kind, _normalize(rule.kind, rule.value))
        except Invalid as error:
            errors[path] = error.detail
        except (ValueError, MalformedHost) as error:
            errors[path] = f"Invalid {rule.kind} {rule.value[:64]!r}. {_HINTS.get(rule.kind, error)}"
    return parsed, errors


def _normalize(kind: RuleKind, text: str) -> str:
    match kind:
        case RuleKind.DOMAIN:
            return normalize_name(text.removeprefix("*."))
        case RuleKind.CIDR:
            return str(ip_network(text))
        case RuleKind.TARGET:
            return str(UUID(text))
        case RuleKind.TAG:
            return next(check_tags([text]))
        case RuleKind.SEVERITY:
            return RecordSeverity(text).value
        case RuleKind.PORT if re.fullmatch(r"[0-9]{1,5}", text) and 1 <= int(text) <= _MAX_PORT:
            return str(int(text))
        case RuleKind.TECHNOLOGY if 1 <= len(name := text.strip().lower()) <= _MAX_TECHNOLOGY:
            return name
    raise ValueError(text)
