"""The built-in checks, which are read from the package's files `catalog/CLASS/*.yaml` on first use."""

import hashlib
from collections.abc import Mapping
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, Literal

import yaml

from runlane.scanning.tools.checks.model import Check

__all__ = ["Check"]  # A re-export.

CATALOG: Final = Path(__file__).with_name("catalog")


@cache
def get_release(suffixes: tuple[str, ...] = (".py", ".yaml")) -> str:
    """Return Runlane's version and a checksum of the scanner's code and checks, such as `0.1.0+5f3a9c1e`."""
    paths = sorted(path for path in CATALOG.parents[2].rglob("[!.]*") if path.suffix in suffixes)
    text = "".join(path.read_text("utf-8") for path in paths)  # As text, so that line endings do not count.
    return f"{version('runlane').partition('+')[0]}+{hashlib.sha256(text.encode()).hexdigest()[:8]}"


@cache
def list_classes() -> Mapping[str, Mapping[str, Check]]:
    """Return the checks by class, which is their folder's name, and ID. Only a test validates the files."""
    classes: dict[str, dict[str, Check]] = {}
    for path in sorted(CATALOG.glob("*/*.yaml")):
        for document in yaml.load_all(path.read_bytes(), yaml.CSafeLoader):
            classes.setdefault(path.parent.name, {})[document["id"]] = Check.from_document(document)
    return classes


@cache
def builtin_checks() -> Mapping[str, Check]:
    return {check.id: check for checks in list_classes().values() for check in checks.values()}


def find_equivalent(program: Literal["nmap", "nuclei"], rule_id: str) -> Check | None:
    """Return the built-in check that reports the same weakness as an nmap script or a nuclei template."""
    return next((check for check in builtin_checks().values() if rule_id in getattr(check, program)), None)


def select_checks(tool: str, options: Mapping[str, Any]) -> list[Check]:
    """Return a tool's checks under its validated options, such as `only` and `default_logins`.

    Raises:
        ValueError: A custom check has an unusable pattern, or `only` names an unknown check.
    """
    custom = {document["id"]: Check.from_document(document) for document in options.get("checks") or ()}
    for check in custom.values():
        check.compile_patterns()
    # dnscheck is not given the custom checks, so it cannot tell their IDs from mistakes.
    if tool != "dnscheck" and (unknown := set(options.get("only") or ()) - {*builtin_checks(), *custom}):
        raise ValueError(f"No check is named {min(unknown)!r}. Use an ID from `runlane config check list`")
    return [
        check
        for check in {**builtin_checks(), **custom}.values()
        if check.tool == tool
        and (not check.default_login or options.get("default_logins") is True)
        and (not check.intrusive or options.get("intrusive") is True)
        and check.id in (options.get("only") or (check.id,))
        and check.id not in (options.get("skip") or ())
    ]
