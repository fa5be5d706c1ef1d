import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from runlane.knowledge.feeds.files import read_batches
from runlane.knowledge.feeds.model import FeedFiles
from runlane.scanning.tools.fingerprints import feeds
from tests.support.knowledge import advisories


@pytest.fixture
def _script_feeds(tmp_path: Path) -> Iterator[None]:
    """Give the probes the patterns of small feeds in the formats of retire.js and gitleaks."""
    (tmp_path / "jsrepository.json").write_bytes(advisories.retirejs())
    (tmp_path / "gitleaks.toml").write_bytes(advisories.gitleaks())
    files = FeedFiles(str(tmp_path), str(tmp_path))
    batches = [*read_batches("retirejs", files), *read_batches("gitleaks", files)]
    feeds.use_entries(
        [json.loads(each.fingerprint) for batch in batches for each in batch.records if each.fingerprint]
    )
    yield
    feeds.use_entries([])
