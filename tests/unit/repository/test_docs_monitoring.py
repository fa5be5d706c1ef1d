"""Check the monitoring guide against the pending reasons."""

import re

from runlane.registry.lifecycle.pending_reason import PendingReason
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/guides/runs/stuck.md").read_text()


def test_guide_lists_every_pending_reason() -> None:
    _, _, table = PAGE.partition("| Reason |")
    rows = table.partition("\n\n")[0].splitlines()[2:]

    documented = [name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[1])]

    assert sorted(documented) == sorted(PendingReason)
