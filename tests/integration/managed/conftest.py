from pathlib import Path

import pytest

from tests.support.servers.tls import Authority


@pytest.fixture
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    """A private authority that this process trusts through RUNLANE_CA_FILE. It fails strict checks."""
    created = Authority(tmp_path / "authority", is_homemade=True)
    monkeypatch.setenv("RUNLANE_CA_FILE", str(created.ca_file))
    return created
