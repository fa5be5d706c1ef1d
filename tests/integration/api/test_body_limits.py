"""The routes that take a larger body than the others."""

import pytest

from api.middleware import MAX_BODY_BYTES
from tests.support.api_harness import Caller

pytestmark = pytest.mark.integration

STEP = "runs/00000000-0000-7000-8000-000000000000/steps/a"
LARGE = ["runs", "runs/signal-with-start", f"{STEP}/send", f"{STEP}/settle", "releases/check"]


async def test_only_inputs_signals_results_and_code_may_be_large(caller: Caller) -> None:
    body = {"padding": "x" * MAX_BODY_BYTES}
    paths = [*LARGE, f"{STEP}/approve", "work-items"]

    statuses = {path: (await caller.http.post(f"/v1/{path}", json=body)).status_code for path in paths}

    assert statuses == dict.fromkeys(paths, 413) | dict.fromkeys(LARGE, 422)
