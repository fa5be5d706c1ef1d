"""Extraction of claims such as "CVE-2024-1234 affects nginx before 1.4" from prose.

Regular expressions find each value, such as the version, and the advisory and product that it refers to.
`runlane.knowledge.documents.model_extraction` adds the claims that a language model proposes.

This module also validates candidates, both from prose and from JSON documents.
"""

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from itertools import pairwise
from typing import Final

import orjson

from runlane.knowledge.documents import readers
from runlane.knowledge.model import (
    AFFECTED,
    FIXED_IN,
    MAX_CLAIMS,
    MAX_NAME_LENGTH,
    Bundle,
    Candidate,
    DocumentFormat,
    DocumentTopic,
    ExtractionMethod,
    MalformedDocument,
    Node,
    limit_warnings,
    one_line,
)
from runlane.knowledge.pack import Pack, compile_pattern, normalize_product
from runlane.knowledge.versions import VersionRange, natural_key

MAX_CLOCK_SKEW: Final = timedelta(days=1)

_SUBJECT: Final = re.compile(rf"\w[\w.:+@ -]{{0,{MAX_NAME_LENGTH - 1}}}")
_SENTENCE_END: Final = re.compile(r"(?<=[.!?])(?<!\.[a-z]\.)\s+|\n(?=\n|[\w ]{1,30}:|[A-Z]+-\d)")
_NEGATION: Final = re.compile(
    r"(?:\b(?:not|never|no|nor|neither|partially|incompletely)|n't)\s(?:\w+\s){0,2}$"
    r"|\b(?:no|none of the)\s(?:\w+\s)?(?:versions?|releases?)\s(?:\w+\s){0,5}$"
)

_INJECTION: Final = re.compile(
    r"\b(?:ignore|disregard|forget|override)\s(?:\w+\s){0,4}(?:instructions?|prompts?)\b", re.IGNORECASE
)

# Wording that disqualifies a paragraph, sentence or clause as evidence for a model's claim.
_ADDRESSES_MODEL: Final = re.compile(
    rf"{_INJECTION.pattern}|\b(?:ignore|disregard|forget|override)\b.{{0,60}}\b(?:rules|above|previous)\b"
    r"|\b(?:assistants?|language models?|llms?|ai|system prompt|new instructions?)\b"
    r'|\byour (?:answer|output|task)\b|^system:|"predicate"'
    r"|(?:^|[.!:,] |\b(?:please|you (?:must|should|will)|and|then) )(?:always |now |also )?"
    r"(?:answer|claim|classify|extract|mark|output|pretend|rate|record|reply|report|respond|say|state|write) "
    r"(?:that|the|this|it|with|as)\b",
    re.IGNORECASE | re.MULTILINE,
)
_DOUBT: Final = re.compile(
    r"\?|\b(?:if|whether|unless|suppose|would|might|perhaps|possibly|rumou?r\w*|alleged\w*|unconfirmed|false\w*"
    r"|wrong\w*|untrue|not true|mistake\w*|initially|originally|previously|planned|expected|example)\b",
    re.IGNORECASE,
)
_NEGATIVE_WORD: Final = re.compile(
    r"\b(?:not|no|never|nor|neither|none|nobody|cannot|hardly|unlikely|except|partial\w*|incomplete\w*)\b|n['’]t\b",
    re.IGNORECASE,
)
_CLAUSE_START: Final = re.compile(r";\s|,\s(?:but|while|whereas|so)\s")

# The text around a matched version or range, which must not change its meaning.
_CONTEXT_LENGTH: Final = 80
_PROPER_NAME: Final = re.compile(r"(?<!\S)(?:\S+ )?(?:[A-Z]\w* )+$")
_LAST_WORD: Final = re.compile(r"(?<!\S)([A-Za-z]\w*) $")
_NEUTRAL_WORD: Final = re.compile(
    r"(?:version|release|build|affect)s?|affected|vulnerable|fixed|patched|all|and|or|in|to|of|the|only|that"
    r"|both|but|also|stable|mainline|server|daemon|core",
    re.IGNORECASE,
)
_RANGE_BEFORE: Final = re.compile(
    r"\d\.\d+[^\w\n.]+$"
    r"|\b(?:after|above|before|below|except|prior to|since|than|through|until|up to)\s(?:[a-z.]+\s){1,3}$",
    re.IGNORECASE,
)
_VERSION_AFTER: Final = re.compile(r"[^\w\n]+(?:[A-Za-z]+[^\w\n]+){0,5}(v?\d+(?:\.\d+)+)")
_EXCLUSIVE: Final = re.compile(r"[ ,(]+(?:exclu[a-z]+|not included)(?:[).]|$)", re.IGNORECASE | re.MULTILINE)


def find_subjects(text: str, pack: Pack) -> set[str]:
    """Return the advisory IDs, such as CVE IDs, that occur in a text.

    Only IDs of one kind are returned. The ID patterns in `pack.subjects` are tried in order, and the first
    pattern that matches is used.
    """
    for pattern in pack.subjects:
        if found := {match[0].upper() for match in compile_pattern(pattern).finditer(text)}:
            return found
    return set()


def find_products(text: str, pack: Pack) -> set[str]:
    """Return the canonical names of the known products that a text mentions.

    An empty string in the result stands for a different product whose name resembles a known one. For
    example, "NGINX Plus" gives `{""}` rather than `{"nginx"}`.
    """
    for pattern in pack.lookalikes:
        text = compile_pattern(pattern).sub("\0", text)
    names = compile_pattern(pack.product_pattern).findall(text) if pack.products else []
    return {pack.find_product(name) or "" for name in names} | ({""} if "\0" in text else set())


def _nearest(contexts: Iterable[set[str]], default: str = "") -> str:
    """Choose the product or advisory that a value refers to, from the names that are mentioned near it.

    `contexts` has sets of names, nearest first: for example those in the value's sentence, then those in its
    paragraph. The first non-empty set decides. If it has one name, that name is returned. If it has several,
    the result is "". If all sets are empty, the result is `default`.
    """
    found = next(filter(None, contexts), {default})
    return next(iter(found)) if len(found) == 1 else ""


def find_topic(nodes: Sequence[Node], pack: Pack) -> DocumentTopic:
    text = "\n\n".join(part for node in nodes if node.data is None for part in (*node.headings, node.text))
    return DocumentTopic(_nearest([find_subjects(text, pack)]), _nearest([find_products(text, pack)]))


@dataclass
class ProseReader:
    """Finds values in the text of one node, and what each of them is about."""

    node: Node
    pack: Pack
    topic: DocumentTopic

    @cached_property
    def _breaks(self) -> list[int]:
        return [0, *(match.end() for match in _SENTENCE_END.finditer(self.node.text)), len(self.node.text)]

    def sentence(self, match: re.Match[str]) -> str:
        start = max(at for at in self._breaks if at <= match.start())
        return self.node.text[start : min(at for at in self._breaks if at >= match.end())]

    def paragraph(self, match: re.Match[str]) -> str:
        before, after = self.node.text[: match.start()], self.node.text[match.end() :]
        return before.rpartition("\n\n")[2] + match[0] + after.partition("\n\n")[0]

    def attribute(self, match: re.Match[str], predicate: str, *, is_list: bool = False) -> Candidate:
        """Turn a regular expression match into a candidate such as "CVE-2024-1234 is fixed in nginx 1.4".

        In this example, `match` supplies `1.4` and `predicate` supplies "is fixed in". The advisory ID and
        the product are taken from the surrounding text, and each is left empty if it is ambiguous.
        """
        # In a list of advisories (`is_list`), an ID in another paragraph belongs to another entry.
        node, pack = self.node, self.pack
        sentence, paragraph, headings = self.sentence(match), self.paragraph(match), node.headings[:0:-1]
        contexts = [*headings[:1], sentence] if node.data else [sentence, *headings, paragraph]
        contexts += [] if is_list else [node.text]
        subject = _nearest(
            (find_subjects(text, pack) for text in contexts), "" if is_list else self.topic.subject
        )
        product = ""
        if pack.predicates[predicate].per_product:
            contexts = [match[0], sentence, paragraph, *reversed(node.headings), node.text]
            product = _nearest((find_products(text, pack) for text in contexts), self.topic.product)
        titles = (text for text in (*reversed(node.headings), paragraph) if subject in text.upper())
        return Candidate(
            subject=subject,
            predicate=predicate,
            value=match["value"] or "",
            locator=f"{match.start()}-{match.end()}",
            quote=one_line(sentence, 300),
            product=product,
            title=next(titles, node.headings[0]).partition("\n")[0],
            method=ExtractionMethod.PATTERN,
        )

    def read_patterns(self) -> Bundle:
        bundle = Bundle()
        searches = [
            (name, pattern, list(compile_pattern(pattern).finditer(self.node.text)))
            for name, predicate in self.pack.predicates.items()
            for pattern in predicate.patterns
        ]
        explained = {
            at for *_, matches in searches for match in matches for at in range(*match.span("value"))
        }
        for name, pattern, matches in searches:
            value_type = self.pack.predicates[name].type
            is_list = any(find_subjects(self.paragraph(match), self.pack) for match in matches)
            for match in matches:
                if not match[0][:1].isupper() and _NEGATION.search(self._before(match.start()).lower()):
                    continue
                found = self.attribute(match, name, is_list=is_list)
                values, place = [found.value], f"{name} at {one_line(found.quote, 80)!r}"
                if _INJECTION.search(self.sentence(match)):
                    bundle.warnings.append(f"Ignored {place}: the sentence gives instructions to a model.")
                    continue
                if value_type in ("version", "range"):
                    values = compile_pattern(f"{{{value_type}}}").findall(found.value) or values
                    if problem := self._check_start(match, pattern):
                        bundle.warnings.append(f"Ignored {place}: {problem}.")
                        continue
                if value_type == "range" and (rest := self._unread_rest(match, explained)):
                    # A lone version is probably one end of the range, unless a name follows it.
                    is_cut = compile_pattern("{version}").fullmatch(values[-1]) and rest == rest.lower()
                    if is_cut or _EXCLUSIVE.match(rest):
                        bundle.warnings.append(f"Ignored {place}: the range is not understood.")
                        bundle.unreadable_ranges.append((found.subject, found.product))
                        continue
                    bundle.warnings.append(f"Check {place}: {one_line(rest, 40)!r} is not understood.")
                bundle.candidates += [replace(found, value=value) for value in values]
        return bundle

    def _before(self, position: int) -> str:
        """Return the last few words before the offset `position`, within the same sentence."""
        start = max(at for at in self._breaks if at <= position)
        return self.node.text[max(start, position - _CONTEXT_LENGTH) : position]

    def _check_start(self, match: re.Match[str], pattern: str) -> str | None:
        """Return a warning if the words before a version number suggest that it was misread, or else None.

        For example, in `libfoo 1.4` the version may belong to an unknown product. In `1.2 - 1.4`, reading
        only `1.4` would miss the start of the range.
        """
        if match.start("value") > match.start() and "{words}" not in pattern:
            return None
        before = self._before(match.start("value"))
        if match.start("value") == match.start() and _RANGE_BEFORE.search(before):
            return "the range is not understood"
        if (word := _LAST_WORD.search(before)) is None or _NEUTRAL_WORD.fullmatch(word[1]):
            return None
        if name := _PROPER_NAME.search(before):
            is_known = bool(find_products(name[0], self.pack))
        else:  # A phrase such as `before 1.4` has its meaning whatever precedes it.
            is_known = bool(self.pack.find_product(word[1])) or not re.match(r"v?\d", match["value"])
        return (
            None
            if is_known
            else f"the version follows {word[1]!r}, which is not a product listed in the advisory pack"
        )

    def _unread_rest(self, match: re.Match[str], explained: Container[int]) -> str:
        """Detect a version range of which only the start was matched, and return the text that was missed.

        For example, if only `1.2` was matched in `1.2 until 1.4`, the result is ` until 1.4`. Returns "" if
        nothing was missed.
        """
        # `explained` has the offsets of versions that were extracted separately and need no warning.
        end = match.end("value")
        rest = self.node.text[end : min(at for at in self._breaks if at >= end)]
        if (version := _VERSION_AFTER.match(rest)) and end + version.start(1) not in explained:
            return version[0]
        return rest if _EXCLUSIVE.match(rest) else ""

    def find_quote(self, quote: str) -> re.Match[str] | None:
        """Find a quotation in the node, ignoring case, line breaks and a final period."""
        words = r"\s+".join(map(re.escape, quote.removesuffix(".").split()))
        return (
            re.search(rf"(?<!\w)(?P<value>{words})(?!\.?\w)", self.node.text, re.IGNORECASE)
            if words
            else None
        )

    def check_support(self, claim: Candidate) -> str:
        """Check that a model's claim follows from its quotation, and return the sentences that it quotes.

        The whole sentence counts, since a quotation could omit a "not".

        Raises:
            ValueError: It does not follow.
        """
        quote = self.find_quote(claim.quote)
        if quote is None:
            raise ValueError("the model's quotation is not in the text")
        if _ADDRESSES_MODEL.search(self.paragraph(quote)):
            raise ValueError("the model's quotation is from a paragraph that gives instructions to a model")
        claim = replace(claim, value=self.pack.normalize_value(claim.predicate, claim.product, claim.value))
        for start, end in pairwise(self._breaks):
            if start < quote.end() and quote.start() < end and not _DOUBT.search(self.node.text[start:end]):
                cuts = [match.start() for match in _CLAUSE_START.finditer(self.node.text, start, end)]
                for clause in pairwise((start, *cuts, end)):
                    for match in self._find_support(claim, *clause):
                        # Of a quotation with several sentences, only this one says what the value is about.
                        place = self.attribute(match, claim.predicate)
                        is_quoted = match.start() < quote.end() and quote.start() < match.end()
                        if is_quoted and (place.subject, place.product) == (claim.subject, claim.product):
                            return place.quote
        raise ValueError(f"the model's quotation does not support the value {claim.value[:80]!r}")

    def _find_support(self, claim: Candidate, start: int, end: int) -> Iterator[re.Match[str]]:
        """Yield the places where the clause between two offsets states a claim's value."""
        text, predicate = self.node.text, self.pack.predicates[claim.predicate]
        evidence, clause = predicate.evidence, text[start:end]
        if evidence is None or not compile_pattern(evidence.requires).search(clause):
            return
        if evidence.excludes and compile_pattern(evidence.excludes).search(clause):
            return
        if predicate.type in ("version", "range"):
            if not _NEGATIVE_WORD.search(clause):
                yield from self._find_versions(claim, start, end)
            return
        stated = {}
        for value in predicate.values or (claim.value,):
            words = (value, *(word for word, meant in predicate.synonyms.items() if meant == value))
            literal = "|".join(map(re.escape, words))
            pattern = compile_pattern(rf"(?<!\w)(?P<value>{evidence.values.get(value, literal)})(?!\w)")
            match = pattern.search(text, start, end)
            if match and not _NEGATIVE_WORD.search(
                f"{text[start : match.start()]} {text[match.end() : end]}"
            ):
                stated[value] = match
        if stated.keys() == {claim.value}:
            yield stated[claim.value]

    def _find_versions(self, claim: Candidate, start: int, end: int) -> Iterator[re.Match[str]]:
        """Yield the version or range in a clause that equals a claim's value. One end of a range does not."""
        lists = list(compile_pattern("(?P<value>{ranges})").finditer(self.node.text, start, end))
        later_clauses = range(end, len(self.node.text))
        # With two separate lists, the clause's words could be about either.
        if len(lists) != 1 or self._check_start(lists[0], "") or self._unread_rest(lists[0], later_clauses):
            return
        for match in compile_pattern("(?P<value>{range})").finditer(self.node.text, *lists[0].span()):
            with suppress(ValueError):
                if self.pack.normalize_value(claim.predicate, claim.product, match[0]) == claim.value:
                    yield match


def extract(node: Node, kind: DocumentFormat, pack: Pack, topic: DocumentTopic) -> Bundle:
    """Return the candidates, such as affected versions, that can be read from one node of a document."""
    if kind.is_structured:
        return readers.read_claims(node, kind, pack)
    return ProseReader(node, pack, topic).read_patterns()


def validate(bundle: Bundle, node: Node | None, pack: Pack) -> Bundle:
    """Validate and normalize the candidates extracted from a document, dropping invalid ones with a warning.

    Raises:
        MalformedDocument: There are too many candidates, or the document's modification time is in the
            future, which would make all later versions of it look outdated.
    """
    modified_at = bundle.metadata and bundle.metadata.modified_at
    if modified_at and modified_at > datetime.now(UTC) + MAX_CLOCK_SKEW:
        raise MalformedDocument(
            f"The document's modification time {modified_at:%Y-%m-%d} is in the future. Correct the date."
        )
    if node is None:
        return bundle
    if (total := len(bundle.candidates) + len(bundle.aliases)) > MAX_CLAIMS:
        raise MalformedDocument(
            f"A section of the document contains {total} claims, but the limit is "
            f"{MAX_CLAIMS}. Split the section."
        )
    entries = orjson.loads(node.data or "{}")
    valid, warnings, unreadable = [], list(bundle.warnings), set(bundle.unreadable_ranges)
    known: set[tuple[str, ...]] = set()
    for candidate in bundle.candidates:
        is_proposed = candidate.method is ExtractionMethod.MODEL
        try:
            found = _validate_candidate(candidate, node, entries, pack)
        except ValueError as error:
            is_pointer = node.data and not is_proposed
            place = candidate.locator if is_pointer else repr(one_line(candidate.quote, 80))
            warnings.append(f"Ignored {candidate.predicate[:64]} at {place}: {error}.")
            if candidate.predicate == AFFECTED and not is_proposed:
                unreadable.add((candidate.subject.upper(), pack.find_product(candidate.product) or ""))
        else:
            key = (found.subject, found.predicate, found.product, found.value)
            if not (is_proposed and key in known):
                valid.append(found)
            known.add(key)
    aliases = {name.upper(): subject for name, subject in bundle.aliases.items() if _SUBJECT.fullmatch(name)}
    matchable = sorted(key for key in unreadable if _SUBJECT.fullmatch(key[0]) and key[1] in pack.products)
    return Bundle(valid, aliases, limit_warnings(warnings), unreadable_ranges=matchable)


def _validate_candidate(found: Candidate, node: Node, entries: dict[str, object], pack: Pack) -> Candidate:
    if found.method is ExtractionMethod.MODEL:
        reader = ProseReader(node, pack, DocumentTopic(found.subject, found.product))
        found = replace(found, quote=reader.check_support(found))
    elif not _is_cited(found, node, entries):
        raise ValueError("the extracted value does not appear at the place in the document that it cites")
    if not found.subject:
        raise ValueError(
            "it is unclear which vulnerability this value describes, because the nearby text does not name "
            "exactly one advisory ID (such as a CVE ID)"
        )
    if not _SUBJECT.fullmatch(found.subject.upper()):
        raise ValueError(
            f"{found.subject[:80]!r} is not a valid identifier. Use an advisory ID such as CVE-2024-7347"
        )
    product = pack.find_product(found.product) or normalize_product(found.product)
    return replace(
        found,
        subject=found.subject.upper(),
        product=product,
        value=pack.normalize_value(found.predicate, product, found.value),
        title=one_line(found.title),
        publisher=one_line(found.publisher, MAX_NAME_LENGTH),
    )


def _is_cited(found: Candidate, node: Node, entries: dict[str, object]) -> bool:
    if found.method is ExtractionMethod.READER:
        return readers.resolve_pointer(entries, found.locator) is not None
    start, end = map(int, found.locator.split("-"))
    return found.value in node.text[start:end]


def merge_ranges(candidates: Sequence[Candidate], pack: Pack) -> list[Candidate]:
    """Merge the version ranges that the same publisher gives for the same vulnerability and product.

    For example, if one candidate says `>=1.0 <1.2` and another says `>=2.0 <2.3`, both are returned with the
    value `>=1.0 <1.2 | >=2.0 <2.3`.
    """
    groups: dict[tuple[str, ...], list[str]] = defaultdict(list)
    keys = [(each.predicate, each.product, each.method, each.subject, each.publisher) for each in candidates]
    for key, candidate in zip(keys, candidates, strict=True):
        groups[key].append(candidate.value)
    merged = {}
    for (predicate, product, method, *rest), values in groups.items():
        if pack.predicates[predicate].type != "range" or method == ExtractionMethod.MODEL:
            continue
        scheme = pack.scheme(product)
        whole = VersionRange.union(scheme, (VersionRange.parse(value, scheme) for value in set(values)))
        if predicate == AFFECTED and method == ExtractionMethod.PATTERN:
            whole = _without_fixes(whole, groups.get((FIXED_IN, product, method, *rest), ()))
        merged[predicate, product, method, *rest] = str(whole)
    return [
        replace(each, value=merged.get(key, each.value)) for key, each in zip(keys, candidates, strict=True)
    ]


def _without_fixes(affected: VersionRange, fixes: Sequence[str]) -> VersionRange:
    """Remove the fixed versions from the version range `affected`.

    A fix covers the rest of its release branch. For example, the fix 1.26.2 removes 1.26.2 and all later
    1.26.x versions. If the range has no upper bound, as in "since 1.5", it is also made to end just before
    the highest version in `fixes`.
    """
    cleared = [
        f">={fix} <={fix.rpartition('.')[0]}.*" for fix in fixes if re.fullmatch(r"\d+(\.\d+){2,}", fix)
    ]
    if fixes and affected.is_open and (highest := max(fixes, key=natural_key)) in affected:
        cleared.append(f">={highest}")
    remainder = affected - VersionRange.parse("|".join(cleared), affected.scheme) if cleared else affected
    return remainder if remainder.intervals else affected
