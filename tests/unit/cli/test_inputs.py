"""`--input` follows the input's schema."""

from decimal import Decimal
from typing import Literal

import pytest
from pydantic import create_model

from runlane.cli.options import parse_inputs


@pytest.mark.parametrize(
    ("annotation", "text", "value"),
    [
        (bool, "False", False),
        (int | None, "7", 7),
        (list[int], "[1, 2]", [1, 2]),
        (Literal[1, 2], "2", 2),
        (str, "1.10", "1.10"),
        (str | None, "null", "null"),
        (Decimal, "1.10", "1.10"),
        (int, "many", "many"),
    ],
)
def test_text_gets_the_type_of_its_field(annotation, text, value):
    schema = create_model("Input", field=annotation).model_json_schema()

    assert parse_inputs([f"field={text}", "other=1"], schema) == {"field": value, "other": "1"}
