"""Which code may share a process with other attempts. None of the inspected functions is called."""

import asyncio
import runpy
from pathlib import Path

import pytest

from runlane_sdk.runner.leftovers import is_application
from runlane_sdk.runner.source_checks import find_process_wide_call

PREAMBLE = """
import asyncio, contextlib, os, random, signal
from os import chdir as enter

settings = {}

def prepare():
    prepare()
    move()

def move():
    enter("work")

def recurse():
    recurse()
"""
CALLS = {
    "os.chdir('work')": "os.chdir",
    "with contextlib.chdir('work'): pass": "contextlib.chdir",
    "with contextlib.redirect_stdout(None): pass": "contextlib.redirect_stdout",
    "with contextlib.redirect_stderr(None): pass": "contextlib.redirect_stderr",
    "random.seed(1)": "random.seed",
    "signal.alarm(1)": "signal.alarm",
    "signal.setitimer(0, 1)": "signal.setitimer",
    "os.environ['MODE'] = 'test'": "os.environ",
    "del os.environ['MODE']": "os.environ",
    "os.environ.update(MODE='test')": "os.environ",
    "os.environ.pop('MODE')": "os.environ",
    "os.environ.setdefault('MODE', 'test')": "os.environ",
    "os.environ.clear()": "os.environ",
    "await asyncio.to_thread(random.seed, 1)": "random.seed",
    "prepare()": "os.chdir",
    "recurse()": "",
    "os.environ.get('MODE', os.environ['HOME'])": "",
    "settings.update(os.environ)": "",
    "random.Random().seed(1)": "",
}


def test_call_that_changes_the_whole_process_is_found_in_a_function_and_its_helpers(tmp_path: Path) -> None:
    functions = (f"async def task_{number}():\n    {body}\n" for number, body in enumerate(CALLS))
    (path := tmp_path / "shop.py").write_text(PREAMBLE + "".join(functions))
    loaded = runpy.run_path(str(path), run_name="shop")

    found = [find_process_wide_call(loaded[f"task_{number}"], ["shop"]) for number in range(len(CALLS))]

    assert dict(zip(CALLS, found, strict=True)) == CALLS


@pytest.mark.parametrize(
    ("module", "path", "expected"),
    [
        ("shop.mail", "/venv/site-packages/shop/mail.py", True),
        ("helpers", "/app/helpers.py", True),
        ("shopify", "/venv/site-packages/shopify.py", False),
        ("yaml", "/usr/lib/python3/dist-packages/yaml.py", False),
        ("runlane_sdk.client", "/app/sdk/runlane_sdk/client.py", False),
        ("asyncio", asyncio.__file__, False),
    ],
)
def test_application_is_its_own_packages_and_all_that_is_no_library(
    module: str, path: str, expected: bool
) -> None:
    assert is_application(module, path, ["billing", "shop.tasks"]) is expected
