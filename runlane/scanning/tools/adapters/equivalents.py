"""Translation of nmap's and nuclei's findings to the built-in checks for the same weaknesses.

A translated finding has the identity that the built-in check would give it, so the inventory keeps only one.
"""

from dataclasses import replace
from typing import Literal

from runlane.scanning.tools.adapters.adapter import RawRecord
from runlane.scanning.tools.checks import find_equivalent
from runlane.scanning.tools.checks.model import HttpRule
from runlane.scanning.tools.records import parse_finding_record
from runlane.scanning.tools.urls import Url, parse_url


def translate_id(program: Literal["nmap", "nuclei"], rule_id: str) -> str:
    """Return the check ID under which the findings of a script or template are stored."""
    check = find_equivalent(program, rule_id)
    return check.id if check else rule_id


def translate_finding(program: Literal["nmap", "nuclei"], record: RawRecord) -> RawRecord:
    """Return a finding as its equivalent built-in check would report it, or unchanged if there is none.

    The program's evidence, scores and tags are kept. Raises `MalformedRecord` if the record is invalid.
    """
    check = find_equivalent(program, str(record["check"]))
    if check is None:
        return record
    found = parse_finding_record(record)
    url = _locate(check.http, parse_url(found.url)) if check.http and found.url else None
    return {
        **record,
        **check.finding("", None, url=url and str(url), host=found.host, port=found.port),
        "evidence": found.evidence,
        "matched_at": found.matched_at,
        "discriminator": None,
    }


def _locate(rule: HttpRule, url: Url) -> Url:
    """Return the URL that the check requests for a weakness seen at `url`: `.git/HEAD` for `.git/config`."""
    if len(rule.paths) != 1:  # Each file or page is a finding of its own.
        return url
    path, _, query = rule.paths[0].partition("?")
    segments, first = url.path.split("/"), path.split("/")[1]
    if first and first in segments:
        return replace(url, path="/".join(segments[: segments.index(first)]) + path, query=query)
    return replace(url, path=path, query=query) if rule.applies_to == "root" and first else url
