"""Worker protocol version compatibility."""

import pytest

from runlane.scanning.protocol import ProtocolSkew, compare_protocols


@pytest.mark.parametrize(
    ("worker", "skew"),
    [
        (7, ProtocolSkew.NONE),
        (6, ProtocolSkew.BEHIND),
        (5, ProtocolSkew.TOO_OLD),
        (0, ProtocolSkew.TOO_OLD),
        (8, ProtocolSkew.TOO_NEW),
    ],
)
def test_api_supports_current_and_previous_version(worker: int, skew: ProtocolSkew) -> None:
    assert compare_protocols(worker, 7) is skew
