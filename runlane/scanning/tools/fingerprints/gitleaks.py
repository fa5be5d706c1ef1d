"""The rules of the feed `gitleaks` for tokens that have a prefix of their own, such as SendGrid's `SG.`.

The other rules go by the words near a value, and match ordinary code in bundles.
Source: gitleaks (MIT), `config/gitleaks.toml`.
"""

import math
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from runlane.scanning.tools.checks.model import compile_pattern, compile_set, find_all

PLACE: Final = "token"

_OMITTED_RULES: Final = re.compile(
    r"^(?:jwt|gcp-api-key|curl-|generic-|private-key|aws-access-token|twilio-api-key|grafana-api-key)"
    r"|public|-test-|-client-token$|-id$"
)
"""Values that pages show on purpose, and those with a built-in check. The rules for AWS and Twilio match only
IDs, and the one for Grafana also matches public links to Power BI."""
_VARIABLE_NAME: Final = r"[\w.-]{0,50}?"
"""How a rule that goes by nearby words begins."""
_END_IN_SOURCE: Final = r"""(?:[\x60'"\s;]|\\[nr]|$)"""
_END_IN_PAGE: Final = r"(?:[^\w+/-]|$)"
"""A token may also end at a tag, at a URL's next parameter or at a source map's escaped quote."""
_LITERAL_START: Final = re.compile(r"(?:\(\?i\)|\\b|\()*+(\w+)")
_DISTINCT_PREFIX: Final = re.compile(r"[!-~]{3,100}|\w~")
_TOKEN: Final = re.compile(rb"""(?<![\w+/-])[^\s"'`]{16,}""")
"""The start must not lie within a name or within Base64 data."""
_WORD: Final = re.compile(rb"[A-Z]?[a-z]{3,}|[._-]")
_MAX_WORD_SHARE: Final = 0.85

_RULES: Final[list[Mapping[str, Any]]] = []


class Token(NamedTuple):
    rule: str
    value: bytes
    offset: int

    @property
    def start(self) -> bytes:
        """The part that a finding shows."""
        return self.value[:8]


def split_file(content: bytes) -> list[Any]:
    """Return the rules in a configuration file, or raise `ValueError`."""
    rules = tomllib.loads(content.decode()).get("rules", [])
    if not isinstance(rules, list) or not all(isinstance(each, dict) for each in rules):
        raise ValueError("`rules` is not a list of tables")
    if rules and not rules[-1].keys() & {"keywords", "path"}:  # TOML that is cut after a line stays valid.
        raise ValueError("the last rule is incomplete")
    return rules


def convert_rule(
    name: str, pattern: str, keywords: Sequence[str], entropy: float
) -> dict[str, object] | None:
    """Return an entry for `use_rules`, or None if the rule is not for a secret token with a prefix.

    Raises:
        ValueError: The pattern is invalid.
    """
    if _VARIABLE_NAME in pattern or _OMITTED_RULES.search(name):
        return None
    start = _LITERAL_START.match(pattern)
    pattern = "(?-s)" + pattern.replace(_END_IN_SOURCE, _END_IN_PAGE)
    compile_pattern(pattern)
    words = [*keywords, start[1]] if start else keywords
    if not (prefixes := [each.lower() for each in words if _DISTINCT_PREFIX.fullmatch(each)]):
        return None
    return {"place": PLACE, "rule": name, "pattern": pattern, "prefixes": prefixes, "entropy": entropy}


def use_rules(entries: Iterable[Mapping[str, Any]]) -> None:
    """Replace the rules of this process with entries of `convert_rule`."""
    _RULES[:] = entries
    _compile_prefixes.cache_clear()


def is_loaded() -> bool:
    return bool(_RULES)


@cache
def _compile_prefixes() -> Callable[[bytes], list[int] | None]:
    """Return a function that selects the rules that are worth trying on a text."""
    choices = ("|".join(map(re.escape, rule["prefixes"])) for rule in _RULES)
    return compile_set(tuple(f"(?i)(?:{each})[\\w+/=.~-]{{8}}" for each in choices))


def find_tokens(data: bytes) -> Iterator[Token]:
    """Yield the tokens in a page or script, in the order of the rules."""
    for index in sorted(_compile_prefixes()(data) or ()):
        rule = _RULES[index]
        for match in find_all(rule["pattern"], data):
            # The first group is the token without its delimiters, unless it is only a small part of it.
            is_captured = match.lastindex and 2 * len(match[1] or b"") > len(match[0])
            start, end = match.span(1 if is_captured else 0)
            value = data[start:end]
            has_prefix = any(each.encode() in value.lower() for each in rule["prefixes"])
            if has_prefix and _TOKEN.fullmatch(data, start, end) and _is_random(value, rule["entropy"]):
                yield Token(rule["rule"], value, start)


def _is_random(value: bytes, min_entropy: float) -> bool:
    """Return whether a value is no name made of words, and has more than `min_entropy` bits per character."""
    shares = [count / len(value) for count in Counter(value).values()]
    entropy = -sum(share * math.log2(share) for share in shares)
    is_name = len(b"".join(_WORD.findall(value))) > _MAX_WORD_SHARE * len(value)
    return entropy > min_entropy and (not is_name or re.search(rb"\d", value) is not None)
