"""The default names of tasks, and the functions that they stand for."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from runlane_sdk import InvalidInput, task
from runlane_sdk._transport.identity import read_project_name

SCRIPT = "from runlane_sdk import task\n@task\ndef purge(): ...\nprint(purge.kind.name, purge.kind.function)"


class Mailer:
    @staticmethod
    def send() -> None: ...

    def flush(self) -> None: ...


def _make() -> Any:
    def run() -> None: ...

    return run


@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["src/orders/tasks.py"], "orders.tasks.purge shop:orders.tasks.purge"),
        (["-m", "src.orders.tasks"], "src.orders.tasks.purge shop:src.orders.tasks.purge"),
        (["-c", "import src.orders"], "src.orders.purge shop:src.orders.purge"),
        (["tools/Jobs.py"], "Jobs.purge Jobs.purge"),
    ],
)
def test_name_is_the_path_under_which_a_worker_imports_the_function(
    tmp_path: Path, arguments: list[str], expected: str
) -> None:
    (tmp_path / "pyproject.toml").write_text("[project]\nname = 'shop'")
    for name in ("src/orders/__init__.py", "src/orders/tasks.py", "tools/Jobs.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(SCRIPT)

    output = subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, text=True)

    assert output.splitlines()[-1] == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[tool.poetry]\nname = 'shop'", "shop"),
        ("[project]\nname = 'shop'\n[tool.poetry]\nname = 'old'", "shop"),
        ("[tool.ruff]", ""),
        ("project = 1", ""),
    ],
)
def test_project_name_comes_from_the_standard_table_or_poetrys(
    tmp_path: Path, text: str, expected: str
) -> None:
    (tmp_path / "pyproject.toml").write_text(text)
    assert read_project_name(tmp_path) == expected


def test_name_includes_the_class() -> None:
    assert task(Mailer.send).kind.name == f"{__name__}.Mailer.send"


@pytest.mark.parametrize("function", [_make(), lambda: None, Mailer().flush])
def test_function_without_a_unique_path_needs_a_name(function: Any) -> None:
    with pytest.raises(InvalidInput, match="unique name"):
        task(function)
    assert task(name="own")(function).kind.name == "own"
