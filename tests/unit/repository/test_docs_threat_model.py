"""The threat model covers the ASVS requirements that it claims to, and the tests that it names exist."""

import re

from tests.support.paths import ROOT

PAGE = (ROOT / "docs/concepts/threat-model.md").read_text()
REQUIREMENTS = {
    "6.1": 3, "6.2": 12, "6.3": 4, "6.4": 4, "6.5": 5, "6.6": 3, "6.8": 4,
    "7.1": 3, "7.2": 4, "7.3": 2, "7.4": 5, "7.5": 2, "7.6": 2,
}  # fmt: skip
"""By section of ASVS 5.0, the number of level 1 and 2 requirements, which precede those of level 3."""


def test_every_requirement_has_a_test_or_a_reason() -> None:
    listed = re.findall(r"^\| (\d\.\d\.\d+) \| [^|]+ \| [^|]{10,} \|$", PAGE, re.MULTILINE)

    assert listed == [f"{section}.{n + 1}" for section, count in REQUIREMENTS.items() for n in range(count)]


def test_named_tests_exist() -> None:
    files = list((ROOT / "tests").rglob("test_*.py"))
    functions = (re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE) for path in files)
    existing = {path.name for path in files}.union(*functions)
    named = set(re.findall(r"`(test_[\w.]+)`", PAGE))

    assert named
    assert not named - existing
