"""Costly work is bounded, or runs in a thread or a limited child process."""

import asyncio
import os
import threading
import time
from functools import partial

import psutil
import pytest

from runlane.core.documents import DocumentError, load_document
from runlane.core.errors import Defect
from runlane.core.offload import (
    CHILD_MEMORY_BYTES,
    MAX_CHILD_RESULT_BYTES,
    LimitExceeded,
    run_in_child,
    run_in_thread,
)
from runlane_sdk._values.json_limits import find_unstorable
from tests.support.waiting import until


@pytest.mark.parametrize("code", [f"len(bytes({CHILD_MEMORY_BYTES}))", f"bytes({MAX_CHILD_RESULT_BYTES})"])
async def test_memory_and_result_of_a_child_are_limited(code: str) -> None:
    with pytest.raises(LimitExceeded, match="memory"):
        await run_in_child(partial(eval, code), cpu_limit_s=60)


async def test_child_gets_no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNLANE_KEY_PEPPER", "secret")

    assert await run_in_child(partial(os.getenv, "RUNLANE_KEY_PEPPER", "unset"), cpu_limit_s=60) == "unset"


async def test_bug_in_a_child_is_a_defect() -> None:
    with pytest.raises(Defect, match="ValueError"):
        await run_in_child(partial(int, "x"), cpu_limit_s=60)


async def test_cancellation_kills_the_child() -> None:
    before = set(psutil.Process().children())
    call = asyncio.create_task(run_in_child(partial(time.sleep, 600), cpu_limit_s=60))
    await until(lambda: bool(set(psutil.Process().children()) - before))
    call.cancel()
    await asyncio.wait([call])

    assert set(psutil.Process().children()) <= before


async def test_owner_has_one_thread_even_after_a_cancellation() -> None:
    release = threading.Event()
    first = asyncio.create_task(run_in_thread("busy", release.wait))
    second = asyncio.create_task(run_in_thread("busy", release.is_set))
    await asyncio.sleep(0)
    first.cancel()
    for _ in range(10):
        await run_in_thread("other", int)
    release.set()

    assert await second


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("1" + ":1" * 60_000, "a number has more than"),
        (f"[{'a,' * 60_000}]", "more than 10000 keys and values"),
    ],
    ids=["base 60", "nodes"],
)
def test_costly_yaml_is_rejected(value: str, message: str) -> None:
    with pytest.raises(DocumentError, match=message):
        load_document(f"a: {value}", "a pack", 128 * 1024)


def test_long_key_is_not_copied_into_the_path_of_each_value() -> None:
    assert [path for path, _ in find_unstorable({"k" * 500_000: ["\x00"]})] == ["k" * 200 + ".0"]
