"""The audit event of an API request always fits the size limit."""

from operator import mul
from uuid import UUID

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.bridge.events import sizes
from runlane.bridge.events.payloads.administration import AssetGroupPayload
from runlane.core.redaction.event_data import scrub_data

pytestmark = pytest.mark.slow

NAMES = st.text(max_size=40)
# Hypothesis rarely draws long texts, and without them no payload would exceed the limit.
LONG_TEXTS = st.builds(mul, st.text(min_size=1, max_size=5), st.integers(100, 2_000))
SCALARS = st.none() | st.integers(0, 10**6) | st.text(max_size=300) | LONG_TEXTS


def containers(values: st.SearchStrategy[object], max_size: int) -> st.SearchStrategy[object]:
    return st.lists(values, max_size=max_size) | st.dictionaries(NAMES, values, max_size=max_size)


# `st.recursive` would spend most of its time on values that it discards as too large.
NESTED = containers(SCALARS | containers(SCALARS | containers(SCALARS, 3), 3), 3)
FIELDS = st.dictionaries(NAMES, SCALARS | containers(SCALARS, 8) | NESTED, max_size=40)


@given(changes=FIELDS, metadata=FIELDS)
def test_any_request_is_truncated_deterministically_to_the_limit(
    changes: dict[str, object], metadata: dict[str, object]
) -> None:
    limit = sizes._RESERVED_BYTES + 1_000
    payload = AssetGroupPayload.model_validate(
        {"resource_id": UUID(int=1), "reason": None, "changes": changes, "metadata": metadata}
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sizes, "MAX_DATA_BYTES", limit)
        fitted = sizes.truncate_payload(payload)
        again = sizes.truncate_payload(payload)

        text = orjson.dumps(scrub_data(fitted.model_dump(mode="json")))
        assert len(text) <= limit
        assert (fitted == again, fitted.truncated) == (True, fitted != payload)
