"""The page about watching tells every reason for which a job may wait."""

import re

from runlane.registry.lifecycle.pending_reason import PendingReason
from tests.support.paths import ROOT

PAGE = (ROOT / "docs" / "watching.md").read_text()


def test_every_reason_of_a_pending_job_is_told() -> None:
    _, _, table = PAGE.partition("| reason |")
    rows = table.partition("\n\n")[0].splitlines()[2:]

    told = [name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[1])]

    assert sorted(told) == sorted(PendingReason)
