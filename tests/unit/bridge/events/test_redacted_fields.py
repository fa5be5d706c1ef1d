"""An event lists every path that redaction has changed."""

import pytest

from runlane.core.redaction.event_data import scrub_data

SKU = "sk-1042-blue"


@pytest.mark.parametrize(
    ("data", "paths"),
    [
        ({"data": {"authorization_amount": 1250, "sku": SKU}}, ["data.authorization_amount", "data.sku"]),
        ({"lines": [{"sku": SKU}, {"sku": "a"}], "tags": [SKU]}, ["lines.sku", "tags"]),
        ({"stock": {SKU: 3}}, ["stock.***"]),
        ({"env": {"name": "DB_PASSWORD", "value": "Hunter2"}}, ["env.value"]),
        ({"pair": ["password", "Hunter2"], "argv": ["x", "--password", "Hunter2"]}, ["argv", "pair"]),
        ({"password": "a", "sku1": SKU}, ["password", "sku1"]),
        ({"reason": "Bank authorization: ***"}, ["reason"]),
        ({"data": {"stars": "***"}}, []),
        ({f"n{n}": SKU for n in range(100, 400)}, [f"n{n}" for n in range(100, 400)]),
        ({"many": {f"n{n}": SKU for n in range(2000)}, "sku": SKU}, ["many.*", "sku"]),
    ],
)
def test_every_changed_path_is_listed_once(data: dict[str, object], paths: list[str]) -> None:
    redacted = scrub_data(data)

    assert redacted.get("metadata") == ({"redactedFields": paths} if paths else None)
    assert scrub_data(redacted) == redacted
