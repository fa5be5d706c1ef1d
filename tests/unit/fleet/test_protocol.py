"""Which scan workers an API takes, by the protocol that both speak."""

import pytest

from runlane.protocol import ProtocolSkew, compare_protocols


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
def test_api_speaks_its_own_version_and_the_one_before(worker: int, skew: ProtocolSkew) -> None:
    assert compare_protocols(worker, 7) is skew
