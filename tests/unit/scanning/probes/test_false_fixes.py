"""An earlier finding that no longer matches stays undecided if its weakness may remain."""

import pytest

from tests.support.scanner.probe_servers import Reply, page
from tests.unit.scanning.probes.test_content import scan

CLOSED = b""


@pytest.mark.parametrize(
    ("finding", "files", "is_fixed"),
    [
        ("exposed-env /.env", {}, True),
        ("exposed-env /.env", {"/.env": CLOSED}, False),
        ("exposed-env /.env", {"/.env.local": CLOSED}, True),
        ("exposed-git /.git/HEAD", {}, True),
        ("exposed-git /.git/HEAD", {"/.git/config": Reply(b"[core]\n\tbare = false\n")}, False),
        ("exposed-git /.git/HEAD", {"/.git/index": Reply(b"DIRC\0\0\0\2")}, False),
        ("exposed-git /.git/HEAD", {"/.git/index": page("<title>Not here</title>")}, True),
    ],
)
async def test_missing_file_is_a_fix_only_if_the_server_says_so_and_nothing_is_left(finding, files, is_fixed):
    check_id = finding.split()[0]

    found, _, done = await scan({"/": page("<title>Shop</title>"), **files}, [finding], only=[check_id])

    is_decided = check_id in done.coverage["checks"] and not done.coverage.get("inconclusive")
    assert (not found and is_decided) is is_fixed
