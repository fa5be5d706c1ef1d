"""The audit event of an API request always fits the size limit."""

from uuid import UUID

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.events import scrub_data, sizes
from runlane.events.payloads.administration import AssetGroupPayload

pytestmark = pytest.mark.slow

JSON = st.recursive(
    st.none() | st.integers(0, 10**6) | st.text(max_size=300),
    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=40), inner, max_size=8),
    max_leaves=30,
)
FIELDS = st.dictionaries(st.text(max_size=40), JSON, max_size=40)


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
