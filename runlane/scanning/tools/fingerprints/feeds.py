"""The patterns that a scan worker gets from the public feeds. Each entry says at which `place` it applies."""

import json
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from runlane.scanning.tools.fingerprints import gitleaks, recog, retirejs


def use_entries(entries: Sequence[Mapping[str, Any]]) -> None:
    """Replace the patterns of all feeds in this process."""
    of_scripts = {*retirejs.PLACES.values()}
    retirejs.use_patterns(each for each in entries if each["place"] in of_scripts)
    gitleaks.use_rules(each for each in entries if each["place"] == gitleaks.PLACE)
    recog.use_fingerprints(each for each in entries if each["place"] not in {*of_scripts, gitleaks.PLACE})


def use_file(path: Path) -> None:
    """Use the entries in a JSON file, if it exists. It is read again only after it has changed."""
    if path.exists():
        _use_revision(path, path.stat().st_mtime_ns)


@lru_cache(maxsize=1)
def _use_revision(path: Path, _modified_ns: int) -> None:
    use_entries(json.loads(path.read_bytes()))
