"""Every payload that the registry accepts survives a round trip through PostgreSQL."""

from uuid import UUID

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from runlane.core.errors import Invalid
from runlane.db.connection import Pool, encode_json
from runlane.work.registry import validate_payload
from runlane_sdk import Payload, WorkKind
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = [pytest.mark.integration, pytest.mark.slow]

VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(-(2**65), 2**65)
    | st.sampled_from([10**400, -(10**400), 2**63, 2**64, 1e308, 5e-324, -0.0, 1e22])
    | st.floats()
    | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner, max_size=4),
    max_leaves=12,
)


class Anything(Payload):
    value: object


KIND = WorkKind(name="anything", payload=Anything)


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


@settings(
    max_examples=50,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(VALUES)
async def test_accepted_payload_is_claimed_unchanged(queue: QueueHarness, value: object) -> None:
    try:
        checked = validate_payload(KIND, {"value": value})
    except Invalid:
        return
    (added,) = await queue.add(item(payload=checked))

    (claimed,) = await queue.claim()

    assert claimed.ref.id == added
    read = KIND.parse(encode_json(claimed.payload))
    assert isinstance(read, Anything)
    assert is_same(read.value, value)


def is_same(one: object, other: object) -> bool:
    """Compare two values as JSON, where 1e+17 equals the same number written as an integer."""
    match one, other:
        case (dict(), dict()):
            return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
        case (list(), list()):
            return len(one) == len(other) and all(map(is_same, one, other, strict=True))
        case (int(), float()):
            return float(one) == other
        case _:
            return one == other
