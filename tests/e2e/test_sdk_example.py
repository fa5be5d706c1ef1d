"""The SDK's README works in a project with its own packages and an environment without the server.

The example also covers `runlane up --detach` and `runlane down`.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.commands import find_processes
from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PROJECT = {
    "api/__init__.py": "OWNER = 'project'",
    "workflows/__init__.py": """
import importlib.util, api, pytest
from runlane_sdk import task

@task
async def describe() -> tuple[str, str, bool]:
    return api.OWNER, pytest.__file__, importlib.util.find_spec("runlane") is None
""",
    "later.py": """
import sys, time
from runlane_sdk import Client
from workflows import describe

while "describe" not in [kind["name"] for kind in Client().get("/v1/work-items/kinds")["items"]]:
    time.sleep(0.2)
owner, dependency, lacks_server = describe.enqueue().result(timeout=120)
print(owner, dependency.startswith(sys.prefix), lacks_server)
print(next(Client().stream_events("work_item.done", after=0)).data["kind"])
print(len(list(Client().events(limit=1, type="work_item.done"))), "event")
""",
}
ADD_WORKER = """
"$RUNLANE/.venv/bin/runlane" worker queue --app workflows &
timeout 180 .venv/bin/python later.py || true
kill $! && wait $!
.venv/bin/python -m pytest -q test_tasks.py
"$RUNLANE/.venv/bin/runlane" sign-in > link.txt
"""


def test_readme_example_runs_in_a_clean_environment(tmp_path: Path) -> None:
    page = (ROOT / "sdk/README.md").read_text()
    *steps, stop = re.findall(r"^```sh\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    files = dict(re.findall(r"^```python\n# (\S+)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE))
    for name, source in (files | PROJECT).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(source)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST"))}
    path = os.pathsep.join([str(Path(sys.executable).parent), env["PATH"]])

    result = subprocess.run(
        ["sh", "-ec", f"trap '{stop}' EXIT\n{''.join(steps)}{ADD_WORKER}{stop}"],
        cwd=tmp_path,
        env=env | {"PATH": path, "RUNLANE": str(ROOT), "PIP_COMPILE": "0"},
        capture_output=True,
        text=True,
    )

    assert result.returncode == 0, result.stdout + result.stderr
    assert "\n3 2\nproject True True\ncount_words\n1 event\n" in result.stdout, result.stderr
    assert "1 passed" in result.stdout
    link = (tmp_path / "link.txt").read_text()
    assert f"Console       {link.partition('?')[0]}?token=" in result.stderr
    assert re.search(r"\nStopped .*\bscan\b.*\nNothing was running\.\n$", result.stderr), result.stderr
    assert find_processes(tmp_path) == []
    assert len(files["tasks.py"].splitlines()) <= 6
