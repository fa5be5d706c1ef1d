"""Rules for the files in `migrations/`."""

import ast
import re
import sys
from typing import Final

from runlane.db.tables import vulnerabilities
from tests.contracts import freeze
from tests.support.paths import ROOT

MIGRATIONS: Final = ROOT / "migrations"
FILES: Final = sorted((MIGRATIONS / "versions").glob("*.py"))


def test_migrations_import_no_code_that_may_change() -> None:
    """Otherwise a released migration could do something else in a later release."""
    frozen = [name for name in freeze.MIGRATIONS.compute_digests() if name.endswith(".py")]
    nodes = [node for name in frozen for node in ast.walk(ast.parse((MIGRATIONS / name).read_text()))]
    modules = [each.name for node in nodes if isinstance(node, ast.Import) for each in node.names]
    modules += [str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)]
    allowed = {*sys.stdlib_module_names, "alembic", "sqlalchemy", "migrations"}

    assert [name for name in modules if name.partition(".")[0] not in allowed] == []


def test_member_views_list_only_columns_that_exist() -> None:
    """The views ignore other names, so a typo or a renamed column would hide a field without an error."""
    lists = re.findall(r"text\[\] := '\{(.*?)\}'", (MIGRATIONS / "member_views.sql").read_text(), re.DOTALL)

    assert len(lists) == 2
    assert set(re.findall(r"\w+", " ".join(lists))) - set(vulnerabilities.c.keys()) == set()


def test_revision_chain_follows_file_order() -> None:
    found = [
        {
            target.id: node.value.value
            for node in ast.parse(path.read_text()).body
            if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
            for target in node.targets
            if isinstance(target, ast.Name)
        }
        for path in FILES
    ]

    assert [entry["down_revision"] for entry in found] == [None, *(entry["revision"] for entry in found[:-1])]
