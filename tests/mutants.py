"""Tests the tests: `make mutants` plants small bugs with mutmut, and lists those that no unit test notices.

It covers the pure rules of a run and the encoding of values. Arguments select mutants by a part of their
names, as in `make mutants ARGS=cancellation`. mutmut works on a copy in `.tools/mutants`, and keeps its
results there, so a later run repeats only what a change may affect.

A survivor is not always a gap, because some mutants only reword a message or cannot change any result. Read
each one, and add a test if it changes an outcome.
"""

import ast
import difflib
import json
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.support.paths import ROOT

MIN_KILLED_SHARE: Final = 0.9

MODULES: Final = (
    "_engine/advancement",
    "_engine/cancellation",
    "_engine/job_specs",
    "_engine/linked_runs",
    "_engine/rerun_plans",
    "_engine/reruns",
    "_engine/run_state",
    "_engine/start_conditions",
    "_engine/step_graph",
    "_values/codec",
    "_values/round_trip",
    "_values/snapshots",
    "_values/untyped",
    "_values/values",
)

_FOLDER: Final = ROOT / ".tools/mutants"
_TESTS: Final = ("tests/unit/sdk", "tests/unit/registry/runs")
_READ_BY_TESTS: Final = ("docs/guides", "examples", "README.md", "sdk/README.md")
_IGNORED_FILES: Final = ("test_docstrings", "test_identity", "test_tracebacks")
_IGNORED_TESTS: Final = ("with_only_the_sdk", "imports_no_server_library", "strict_mypy", "unpublished_sdk")
"""These inspect the SDK's source, or run it in another process."""

# The tests' own conftest.py would add its fixtures to each of some thousand sessions. Shrinking a failed
# example takes long, and changes no verdict.
_CONFTEST: Final = """
import gc

from hypothesis import HealthCheck, Phase, settings

gc.set_threshold(50_000)
settings.register_profile(
    "mutants", deadline=None, derandomize=True, phases=[Phase.generate], suppress_health_check=[*HealthCheck]
)
settings.load_profile("mutants")
"""

_PYTEST_SETTINGS: Final = {
    "addopts": [
        "--import-mode=importlib",
        "--tb=no",
        "--disable-plugin-autoload",
        "-pno:cacheprovider",
        "-pno:unraisableexception",  # It collects garbage for longer than most mutants take.
        "-ppytest_asyncio.plugin",
    ],
    "asyncio_mode": "auto",
    "asyncio_default_fixture_loop_scope": "session",
    "filterwarnings": ["error"],
    "markers": ["slow", "core", "ci"],
    "pythonpath": ["."],
}

_MUTMUT_SETTINGS: Final = {
    "source_paths": ["runlane_sdk"],
    "only_mutate": [f"runlane_sdk/{module}.py" for module in MODULES],
    "also_copy": [path.split("/")[0] for path in _READ_BY_TESTS],
    "pytest_add_cli_args_test_selection": [
        *_TESTS,
        *(f"--ignore=tests/unit/sdk/{name}.py" for name in _IGNORED_FILES),
        f"-knot ({' or '.join(_IGNORED_TESTS)})",
        "-mnot slow",
    ],
    "disable_mutation_types": ["string.lower", "string.upper"],  # Each string already has one mutant.
    "process_isolation": "forkserver",  # Otherwise caches from the first test run would hide mutants.
    "use_git_change_detection": False,
    "timeout_multiplier": 3,
    "timeout_constant": 4,
}

_KILLED_EXIT_CODES: Final = (1, 2, 3, 36, 24, -24, 152, 255, -9, -11)
"""A test failed, or the mutant made the tests hang or crash."""


def expose_properties(source: str) -> str:
    """Rewrite `@property` as a call of `property`, because mutmut leaves decorated functions alone."""
    lines = source.splitlines(keepends=True)
    functions = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)]
    for node in sorted(functions, key=lambda each: -each.lineno):
        if [ast.unparse(each) for each in node.decorator_list] == ["property"]:
            lines.insert(
                node.end_lineno or 0, f"{' ' * node.col_offset}{node.name} = property({node.name})\n"
            )
            del lines[node.decorator_list[0].lineno - 1]
    return "".join(lines)


def copy_sources() -> None:
    """Copy the SDK to the top of a project, where mutmut expects it, together with its tests."""
    copies = {"sdk/runlane_sdk": "runlane_sdk"} | {
        path: path for path in (*_TESTS, "tests/support", *_READ_BY_TESTS)
    }
    for source, name in copies.items():
        target = _FOLDER / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / source).is_dir():
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(ROOT / source, target, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy2(ROOT / source, target)
    for path in (_FOLDER / f"runlane_sdk/{module}.py" for module in MODULES):
        path.write_text(expose_properties(path.read_text()))
    (_FOLDER / "tests/conftest.py").write_text(_CONFTEST)
    tables = format_table("mutmut", _MUTMUT_SETTINGS) + format_table("pytest.ini_options", _PYTEST_SETTINGS)
    (_FOLDER / "pyproject.toml").write_text(tables)


def format_table(tool: str, settings: Mapping[str, object]) -> str:
    return f"[tool.{tool}]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())


def run_mutmut(*arguments: str) -> None:
    subprocess.run([Path(sys.executable).with_name("mutmut"), *arguments], cwd=_FOLDER, check=True)


def describe_mutants(path: Path, names: Sequence[str]) -> Iterator[str]:
    """Yield the name of each mutant in a mutated file, with the lines in which it differs."""
    lines = path.read_text().splitlines()
    bodies = {
        node.name: [line.strip() for line in lines[node.lineno : node.end_lineno]]
        for node in ast.walk(ast.parse("\n".join(lines)))
        if isinstance(node, ast.FunctionDef)
    }
    for name in names:
        function = name.rpartition(".")[2]
        changes = difflib.ndiff(bodies[f"{function.rpartition('_')[0]}_orig"], bodies[function])
        yield "\n    ".join([name, *(line for line in changes if line[0] in "+-")])


def report(patterns: Sequence[str]) -> bool:
    """Print the survivors and each module's score, and return whether enough mutants were killed."""
    total = Counter[str]()
    killed = Counter[str]()
    for module in MODULES:
        path = _FOLDER / f"mutants/runlane_sdk/{module}.py"
        exit_codes = json.loads(path.with_suffix(".py.meta").read_text())["exit_code_by_key"]
        names = [name for name in exit_codes if not patterns or any(each in name for each in patterns)]
        survivors = [name for name in names if exit_codes[name] not in _KILLED_EXIT_CODES]
        print(*describe_mutants(path, survivors), sep="\n")
        total[module] = len(names)
        killed[module] = len(names) - len(survivors)
    for module, count in (+total).items():
        print(f"{module}: {killed[module]} of {count} killed")
    share = killed.total() / max(1, total.total())
    print(f"{killed.total()} of {total.total()} mutants were killed ({share:.1%}).")
    return share >= MIN_KILLED_SHARE


def main(patterns: Sequence[str]) -> int:
    copy_sources()
    run_mutmut("run", *(f"*{pattern}*" for pattern in patterns))
    return 0 if report(patterns) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
