"""Only `runlane.inventory.findings.transitions` writes the status of a finding."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
WRITER = ROOT / "runlane/inventory/findings/transitions.py"

_SQL_WRITE = re.compile(r"\b(?:UPDATE|INSERT\s+INTO|MERGE\s+INTO)\s+(?:public\.)?vulnerabilities\b", re.I)
# The lists of columns of a statement, and its assignments. A comparison follows neither SET nor a comma.
_TARGETS = re.compile(
    r"(?:\bSET|,)\s*status\s*=|(?:\bSET|,|vulnerabilities(?:\s+AS\s+\w+)?)\s*\([^()]*(?<![.\w])status\s*[,)]",
    re.I,
)
_CORE_WRITE = re.compile(
    r"\b(?:update|insert)\((?:\w+\.)?vulnerabilities\)|\bvulnerabilities\.(?:update|insert)\("
)


def writes_status(source: str) -> bool:
    """Return whether a module has raw SQL or a Core statement that sets `vulnerabilities.status`."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr | ast.Constant):
            text = ast.unparse(node).replace(r"\n", " ") if isinstance(node, ast.JoinedStr) else node.value
            if (
                isinstance(text, str)
                and (found := _SQL_WRITE.search(text))
                and _TARGETS.search(text, found.start())
            ):
                return True
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and _CORE_WRITE.search(
            ast.unparse(node)
        ):
            calls = (each for each in ast.walk(node) if isinstance(each, ast.Call))
            values = [each for each in calls if getattr(each.func, "attr", "") == "values"]
            arguments = (ast.unparse(part) for each in values for part in (*each.args, *each.keywords))
            if any(re.search(r"\bstatus\b", each) for each in arguments):
                return True
    return False


def test_no_other_module_writes_the_status() -> None:
    paths = [
        path for name in ("runlane", "api", "lanes", "activities") for path in (ROOT / name).rglob("*.py")
    ]
    sources = {path: text for path in paths if "vulnerabilities" in (text := path.read_text())}

    assert [path for path, text in sources.items() if path != WRITER and writes_status(text)] == []


def test_triggers_on_findings_only_mark_the_summaries_of_hosts() -> None:
    schema = (ROOT / "migrations/schema.sql").read_text()

    triggers = re.findall(r"CREATE TRIGGER (\w+) [^;]*? ON (?:vulnerabilities|finding_\w+) ", schema)

    assert set(triggers) == {"summarize_changed", "summarize_new"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("""'UPDATE vulnerabilities SET status = $1'""", True),
        ("""f'WITH x AS (UPDATE vulnerabilities v SET a = {b},\\n' ' c = 1, status = $1)'""", True),
        ("""'UPDATE vulnerabilities SET (a, status) = (1, 2)'""", True),
        ("""'INSERT INTO vulnerabilities AS v (id, status) VALUES (1, 2)'""", True),
        ("""'INSERT INTO vulnerabilities (id) VALUES (1) ON CONFLICT DO UPDATE SET status = 1'""", True),
        ("def f(): s = update(vulnerabilities); s.values(status=1)", True),
        ("def f(): update(vulnerabilities).values({'status': 1})", True),
        ("""'UPDATE vulnerabilities SET a = 1 WHERE status = $1'""", False),
        ("""'UPDATE finding_locations SET status = $1'""", False),
    ],
)
def test_writes_are_recognized(source: str, expected: bool) -> None:
    assert writes_status(source) is expected
