"""Packs: YAML that lists the advisory IDs, products and facts to find in documents.

A workspace can supply its own pack, so a pack's regular expressions are untrusted. They are compiled and run
only in child processes with limited CPU time and no credentials.
"""

import re
from datetime import date
from functools import cached_property, lru_cache, partial
from importlib.resources import files
from typing import Annotated, Any, Final, Literal, Self

import orjson
from pydantic import AfterValidator, Field, ValidationError, ValidationInfo, model_validator

from runlane.core.documents import DocumentError, load_document
from runlane.core.errors import Invalid
from runlane.core.offload import LimitExceeded, run_in_child
from runlane.core.validation import to_invalid
from runlane.knowledge.model import MAX_NAME_LENGTH, DocumentFormat, IngestMode, digest, one_line
from runlane.knowledge.versions import (
    AND_EARLIER,
    AND_LATER,
    BEFORE,
    DASH,
    FROM,
    PROPER_NAME,
    THROUGH,
    Scheme,
    VersionRange,
    parse_version,
)
from runlane_sdk._values.json_limits import find_unstorable
from runlane_sdk._values.validation import StrictModel, raise_nested

MAX_PACK_BYTES: Final = 128 * 1024
MAX_TEXT_VALUE: Final = 500
COMPILE_CPU_LIMIT_S: Final = 2.0
_COMPILE: Final = "compile"
"""The validation context in which patterns are compiled. One short pattern can take seconds."""

VERSION_PATTERN: Final = (
    r"v?\d+(?:\.\d+)+"
    r"(?:\.[x*]|[.-]?(?:rc|alpha|beta)\.?\d*|[.-]m\d+|\.(?:v\d{8}|final|release|ga)|[a-z]{1,2}\d*)?(?!\.?\w)"
)
_UPPER_BOUND: Final = (
    f"(?:{DASH}| (?:to|{THROUGH}|(?:and )?{BEFORE}) (?:version )?|(?:,| and)? ?[<≤]=? ?){{version}}"
)
_OPEN_END: Final = rf"(?: {AND_EARLIER}| {AND_LATER}|\+)"
# The group is atomic, because a long list can be split into intervals in exponentially many ways.
_INTERVAL_PATTERN: Final = (
    "(?>between {version} and {version}"
    # One fix per branch, as in `before 9.1.6, 8.5.13 and 7.5.2`. A version may also start the next interval.
    f"|{BEFORE} (?:versions? |{PROPER_NAME})?{{version}}"
    f"(?:(?:,? and|,) (?:{BEFORE} {{version}}|{{version}}(?!{_UPPER_BOUND}|{_OPEN_END})))*"
    f"|(?:(?:{FROM}|{THROUGH}) (?:version )?|[<>≤≥]=? ?)?{{version}}(?:{_UPPER_BOUND}|{_OPEN_END})?)"
)
# Filler such as a product's name, but no word that would change the meaning of the version after it.
_WORDS_PATTERN: Final = (
    r"(?:(?!(?:after|above|before|below|between|but|except|excluding|from|no|none|not|since|than|to|under"
    r"|unless|until|with|without)\b)[a-z][\w.]*(?<!\.)[^\S\n]){0,5}?(?:[a-z]\w*\n(?=\d))??"
)
LIST_SEPARATOR: Final = r"(?:,? (?:and|or) |[,;] ?|\n+)"


@lru_cache(maxsize=500)
def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Compile a regular expression from a pack, expanding placeholders such as `{version}`."""
    for name, expansion in (
        ("{ranges}", f"{{range}}(?:{LIST_SEPARATOR}{{range}})*"),
        ("{versions}", rf"{{version}}(?:\+?{LIST_SEPARATOR}{{version}})*"),
        ("{words}", _WORDS_PATTERN),
        ("{range}", _INTERVAL_PATTERN),
        ("{version}", VERSION_PATTERN),
    ):
        pattern = pattern.replace(name, expansion.replace(" ", r"\s"))
    try:
        return re.compile(pattern, re.IGNORECASE | re.MULTILINE)
    except (re.error, RecursionError, OverflowError) as error:
        raise ValueError(f"The pattern is not a valid regular expression: {error}") from error


def _check_pattern(pattern: str, info: ValidationInfo) -> str:
    if len(pattern) > 500 or len(re.findall(r"\{[a-z]+\}", pattern)) > 3:
        raise ValueError(
            "A regular expression may have at most 500 characters, and at most 3 placeholders such as "
            "{version}."
        )
    if info.context == _COMPILE:
        compile_pattern(pattern)
    return pattern


def _check_value_group(pattern: str, info: ValidationInfo) -> str:
    if info.context == _COMPILE and "value" not in compile_pattern(pattern).groupindex:
        raise ValueError(
            "The regular expression must capture the text to extract in a group named 'value'. Add "
            "(?P<value>…) around that part of the expression."
        )
    return pattern


_Name = Annotated[str, Field(pattern=r"^[a-z][a-z0-9_.-]{0,63}$")]
_Pattern = Annotated[str, AfterValidator(_check_pattern)]
_ValuePattern = Annotated[_Pattern, AfterValidator(_check_value_group)]


@lru_cache(maxsize=5_000)
def normalize_product(name: str) -> str:
    """Normalize a product name, so that `HTTP_Server` and `http server` both become `http-server`."""
    return re.sub(r"[\s_-]+", "-", one_line(name, MAX_NAME_LENGTH).lower())


class Product(StrictModel):
    aliases: tuple[str, ...] = ()
    scheme: Scheme = "server"
    version_parts: int = Field(2, ge=1, le=5)
    """A scanned version with fewer parts, as in `Apache/2.4`, is too vague to match."""


class Evidence(StrictModel):
    """What a language model is told about a predicate, and the wording that its claims must rest on.

    The clause that the model quotes must match `requires`, must not match `excludes`, and must contain the
    value. For an enum, `values` may give a pattern to look for instead of a value's name and synonyms.
    """

    description: str = Field(min_length=1, max_length=300)
    requires: _Pattern
    excludes: _Pattern | None = None
    values: dict[_Name, _Pattern] = Field(default_factory=dict)


class Predicate(StrictModel):
    """A kind of fact that can be extracted, such as a vulnerability's severity or affected versions."""

    title: str = Field(min_length=1, max_length=100)
    type: Literal["text", "enum", "date", "version", "range"]
    policy: Literal["union", "parallel", "rank", "newest", "highest", "review"]
    per_product: bool = False
    values: tuple[_Name, ...] = ()  # Of an enum, lowest first.
    synonyms: dict[_Name, _Name] = Field(default_factory=dict)
    half_life_days: int = Field(90, ge=1, le=36_500)
    patterns: tuple[_ValuePattern, ...] = Field((), max_length=10)
    evidence: Evidence | None = None  # Without it, a language model cannot propose this predicate.

    @model_validator(mode="after")
    def _check_enum(self) -> Self:
        if (self.type == "enum") != bool(self.values):
            raise ValueError(
                "A predicate of type enum must list its allowed `values`. Other types must not have `values`."
            )
        used = {"synonyms": self.synonyms.values(), "evidence": self.evidence.values if self.evidence else ()}
        for name, values in used.items():
            if unknown := ", ".join(sorted(set(values) - set(self.values))):
                raise ValueError(f"`{name}` refers to values that are not listed in `values`: {unknown}.")
        return self


class Example(StrictModel):
    """A text and the claims that a language model should find in it, each as quote, predicate and value."""

    text: str = Field(max_length=500)
    claims: tuple[tuple[str, _Name, str], ...] = Field((), max_length=10)


class Pack(StrictModel):
    name: _Name
    subjects: tuple[_Pattern, ...] = Field(min_length=1, max_length=20)
    """Patterns that find subject IDs in prose, most preferred first."""
    predicates: dict[_Name, Predicate] = Field(min_length=1, max_length=30)
    products: dict[_Name, Product] = Field(default_factory=dict)
    lookalikes: tuple[_Pattern, ...] = Field((), max_length=20)
    """Patterns for other products whose names contain an alias."""
    examples: tuple[Example, ...] = Field((), max_length=10)
    modes: dict[DocumentFormat, IngestMode] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _check_references(self) -> Self:
        errors = {
            f"examples.{index}.claims": f"Predicate {name!r} is not defined."
            for index, example in enumerate(self.examples)
            for _, name, _ in example.claims
            if name not in self.predicates
        }
        errors |= {
            f"products.{name}": f"The name {alias!r} also belongs to {self.find_product(alias)}."
            for name, product in self.products.items()
            for alias in (name, *product.aliases)
            if self.find_product(alias) != name
        }
        raise_nested(errors)
        return self

    @cached_property
    def digest(self) -> str:
        return digest(self.model_dump(mode="json"))

    @cached_property
    def aliases(self) -> dict[str, str]:
        """A mapping from each normalized product name or alias to the product's canonical name."""
        return {
            normalize_product(alias): name
            for name, product in self.products.items()
            for alias in (name, *product.aliases)
        }

    @cached_property
    def product_pattern(self) -> str:
        """A regular expression that matches any known product name, preferring the longest."""
        names = "|".join(map(re.escape, sorted(self.aliases, key=len, reverse=True)))
        return r"(?<![\w./-])(?:" + names.replace(r"\-", r"[\s_-]") + r")(?!\w|-[a-z])"

    def find_product(self, name: str) -> str | None:
        return self.aliases.get(normalize_product(name))

    def scheme(self, product: str) -> Scheme:
        return self.products[product].scheme if product in self.products else "server"

    def normalize_value(self, name: str, product: str, value: str) -> str:
        """Validate the value of a fact and return it in standard form. For example, `HIGH` becomes `high`.

        `name` is the kind of fact, such as `severity`. Some kinds, such as the affected versions, describe
        one software product and require `product`. For all other kinds, `product` must be empty.

        Raises:
            ValueError: `name` is unknown, or `value` or `product` is not valid for that kind of fact.
        """
        if (predicate := self.predicates.get(name)) is None:
            raise ValueError(
                f"{name[:80]!r} is not a known kind of fact (predicate). Use one of "
                f"{', '.join(self.predicates)}"
            )
        if predicate.per_product and not product:
            raise ValueError(
                f"The fact {name!r} applies to one software product, but no single product is named. Name "
                "the product, such as nginx, together with the value"
            )
        if product and not predicate.per_product:
            raise ValueError(
                f"The fact {name!r} applies to a whole advisory, not to one product. Leave out the product"
            )
        if predicate.type == "range":
            return str(VersionRange.parse(value, self.scheme(product)))
        text = one_line(value, MAX_TEXT_VALUE)
        if not text or len(value) > MAX_TEXT_VALUE:
            raise ValueError(f"the value of {name!r} must have 1 to {MAX_TEXT_VALUE} characters")
        if predicate.type == "version":
            parse_version(text, self.scheme(product))
            return text.removeprefix("v")
        if predicate.type == "date":
            return date.fromisoformat(text).isoformat()
        if predicate.type == "enum":
            text = predicate.synonyms.get(text.lower(), text.lower())
            if text not in predicate.values:
                raise ValueError(
                    f"{value[:80]!r} is not an allowed value of {name!r}. Use one of "
                    f"{', '.join(predicate.values)}"
                )
        return text


def default_pack_text() -> str:
    return (files("runlane.knowledge") / "packs" / "security.yaml").read_text(encoding="utf-8")


@lru_cache(maxsize=32)
def load_pack(text: str | None = None) -> Pack:
    """Parse a pack, or return the built-in one if the text is None.

    A pack with `extends: security` adds to the built-in one. Patterns are not compiled; see `check_pack`.

    Raises:
        Invalid: The pack is not valid (`advisory.pack`).
    """
    return _parse_pack(text)


async def check_pack(text: str) -> None:
    """Validate a new pack and compile its patterns, in a child process.

    Raises:
        Invalid: The pack is not valid, or is too costly to compile (`advisory.pack`).
    """
    try:
        await run_in_child(partial(_parse_pack, text, _COMPILE), cpu_limit_s=COMPILE_CPU_LIMIT_S)
    except LimitExceeded as error:
        detail = (
            f"Compiling the pack's patterns needs {error}. Use fewer patterns or narrower character ranges."
        )
        raise Invalid(detail, code="advisory.pack") from error


def _parse_pack(text: str | None, context: str | None = None) -> Pack:
    try:
        source = default_pack_text() if text is None else text
        document: dict[str, Any] = dict(load_document(source, "a pack", MAX_PACK_BYTES))
        if fields := dict(find_unstorable(document)):
            raise Invalid(
                "The advisory pack contains values that the database cannot "
                "store. Correct the listed fields.",
                code="advisory.pack",
                fields=fields,
            )
        if (base := document.pop("extends", None)) not in (None, "security"):
            raise Invalid(
                f"An advisory pack can only extend the built-in pack 'security', not {base!r:.80}.",
                code="advisory.pack",
            )
        for key, inherited in load_pack().model_dump(mode="json").items() if base else ():
            if key not in document:
                document[key] = inherited
            elif isinstance(inherited, dict) and isinstance(document[key], dict):
                document[key] = inherited | document[key]
            elif isinstance(inherited, list) and isinstance(document[key], list):
                document[key] = inherited + document[key]
        return Pack.model_validate_json(orjson.dumps(document), context=context)
    except DocumentError as error:
        raise Invalid(str(error), code="advisory.pack") from error
    except ValidationError as error:
        raise to_invalid(error, "pack", "advisory.pack") from error
