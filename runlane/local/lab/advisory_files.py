"""Fictitious security advisories for the lab, and the test services that they affect."""

from pathlib import Path
from typing import Final

ADVISORIES: Final = Path(__file__).with_name("advisories")

EXPECTED_EXPOSURES: Final = frozenset(
    {
        "CVE-2099-0001 on old.lab.test:18444",
        *(f"CVE-2099-0002 on {name}.lab.test:12222" for name in ("admin", "app", "dev", "shop")),
    }
)
