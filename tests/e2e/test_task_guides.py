"""The task and event guides print what they show. All their examples share one local installation."""

import asyncio
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from runlane.db.connection import open_connection
from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

GUIDES = ROOT / "docs/guides"
PAGES = [GUIDES / "tasks.md", *sorted(GUIDES.glob("tasks/*.md")), *sorted(GUIDES.glob("events/*.md"))]
FILE = re.compile(r'^```python title="(\w+)\.py"\n(.*?)^```$', re.DOTALL | re.MULTILINE)
SESSION = re.compile(r"^```console\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def run_shell(script: str, folder: Path) -> str:
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST"))}
    env["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), env["PATH"]])
    result = subprocess.run(
        ["sh", "-ec", script], cwd=folder, env=env, capture_output=True, text=True, timeout=240
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


async def execute_sql(url: str, sql: str) -> None:
    async with open_connection(url, "guides") as conn:
        await conn.execute(sql)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("guides")
    text = "".join(page.read_text() for page in PAGES)
    start = "".join(re.findall(r"^\$ (export .*\n)", text, re.MULTILINE)) + "runlane up --detach"
    for module, source in FILE.findall(text):
        (folder / f"{module}.py").write_text(source)
        start += f" --app {module}"
    (schema,) = re.findall(r"```sql\n(.*?)```", (GUIDES / "tasks/atomic-effects.md").read_text(), re.DOTALL)
    try:
        run_shell(start, folder)
        settings = json.loads((folder / ".runlane/environment.json").read_text())
        asyncio.run(execute_sql(settings["RUNLANE_DATABASE_URL"], schema))
        yield folder
    finally:
        run_shell("runlane down", folder)


@pytest.mark.parametrize(
    "page", [page for page in PAGES if SESSION.search(page.read_text())], ids=lambda page: page.stem
)
def test_example_prints_what_the_guide_shows(page: Path, project: Path) -> None:
    lines = "".join(SESSION.findall(page.read_text())).splitlines()
    commands = [line[2:] for line in lines if line.startswith("$ ") and "runlane up" not in line]
    shown = "\n".join(line for line in lines if not line.startswith("$ "))
    # Another guide's subscriber or schedule may create a newer item, so @last must be this guide's.
    (module,) = re.findall(r"--app (\w+)", "\n".join(lines))
    newest = f"$(runlane work list | awk '/[ \t]{module}[.]/ && !found++ {{ print $1 }}')"

    output = run_shell("\n".join(commands).replace("@last", newest), project)

    assert shown
    for excerpt in shown.split("…"):
        assert excerpt.strip() in output
