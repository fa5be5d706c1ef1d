"""The code map, the table owners and the boundaries of the engine and the SDK hold for the code."""

import ast
import re
from collections.abc import Iterator, Mapping
from importlib import import_module
from itertools import chain, pairwise
from pkgutil import iter_modules

import pytest
from sqlalchemy import Alias, Table

from runlane.db import tables
from tests.support.paths import ROOT

TOP_LEVEL = ("api", "lanes", "workflows", "activities")
SQL_WRITE = re.compile(
    r"\b(?:(?:INSERT|MERGE)\s+INTO|UPDATE|DELETE\s+FROM|TRUNCATE(?:\s+TABLE)?|COPY)\s+"
    r'(?:ONLY\s+|public\.)?("?\w+"?(?:,\s*\w+)*)',
    re.I,
)
WRITER = re.compile(r"(?!with_for_)(?:\w+_)?(?:insert|update|delete)|copy_(?:records_)?to_table")
SQL_KEYWORD = re.compile(r"\b(SELECT|FROM|JOIN|INTO|UPDATE)\b")
PRIVATE_IMPORT = re.compile(r"\brunlane_sdk(\.\w+)*(\._(?!_)\w+|\s+import\s+(\([^)]*?|[\w ,]*?)\b_(?!_)\w+)")
TABLES = tables.metadata.tables


def read_rows(page: str, heading: str) -> list[list[list[str]]]:
    """Return the names in backticks of each cell, for each table row in a section of a page."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    rows = [line.strip("|").split("|") for line in section.splitlines() if line.startswith("| `")]
    return [[re.findall(r"`(.+?)`", cell) for cell in row] for row in rows]


def read_table_owners() -> dict[str, str]:
    """Return the package that owns each table, according to the documentation."""
    rows = read_rows("docs/concepts/architecture.md", "Table owners")
    owner_of_module = {module: row[0][0] for row in rows if len(row) == 2 for module in row[1]}
    return {
        table.name: owner_of_module[module.name]
        for module in iter_modules(tables.__path__)
        for table in vars(import_module(f"{tables.__name__}.{module.name}")).values()
        if isinstance(table, Table)
    }


def find_written_tables(source: str, names: Mapping[str, object]) -> set[str]:
    """Return the tables that a module writes to. `names` are its globals, which include assembled SQL."""

    def find_tables(tree: ast.AST) -> Iterator[str]:
        for node in ast.walk(tree):
            match node:
                case ast.Name(id=name) if isinstance(table := names.get(name), Table):
                    yield table.name
                case ast.Name(id=name) if isinstance(alias := names.get(name), Alias):
                    yield alias.element.description
                case ast.Attribute(value=ast.Name(id=module), attr=name):
                    if isinstance(table := getattr(names.get(module), name, None), Table):
                        yield table.name
                case ast.Constant(value=str(name)) if name in TABLES:
                    yield name

    written: set[str] = set()
    texts = []
    parts = [node.body if isinstance(node, ast.ClassDef) else [node] for node in ast.parse(source).body]
    for statement in chain(*parts):
        nodes = list(ast.walk(statement))
        docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            match node:
                case ast.Constant(value=str(text)) if id(node) not in docstrings:
                    texts += [text] if re.search(r"[A-Z]{3}|[$:]\w|\b(set|into|from)\s", text) else []
                case ast.Name(id=name, ctx=ast.Store()) if isinstance(value := names.get(name), str):
                    texts.append(value)
                case ast.JoinedStr(values=values):
                    for text_part, variable in pairwise(values):
                        if "_" in SQL_WRITE.findall(f"{getattr(text_part, 'value', '')}_"):
                            written |= set(find_tables(variable)) or set(find_tables(statement))
                case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if WRITER.fullmatch(name):
                    keywords = [each.value for each in node.keywords if each.arg in ("table", "table_name")]
                    target = (*keywords, *node.args, node.func)[0]
                    written |= set(find_tables(target))
                    # A table in a variable may be any that the function mentions. Dictionaries also `update`.
                    owner = ast.unparse(node.func).removesuffix(name)
                    if not set(find_tables(target)) and (owner in ("", "sa.") or target is node.func):
                        written |= set(find_tables(statement))
    listed = (
        name for text in texts for match in SQL_WRITE.findall(text) for name in re.findall(r"\w+", match)
    )
    return (written | set(listed)) & TABLES.keys()


def find_named_tables(source: str, names: Mapping[str, object]) -> set[str]:
    """Return the tables that a module's statements read or write. `names` are its globals."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    values = list(names.values())
    for node in nodes:
        match node:
            case ast.Constant(value=str(text)) if id(node) not in docstrings:
                values.append(text)
            case ast.JoinedStr():
                values.append(ast.unparse(node))
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                values.append(getattr(names.get(module), name, None))
    named = {value.name for value in values if isinstance(value, Table)}
    for text in (value for value in values if isinstance(value, str)):
        if text in TABLES or SQL_KEYWORD.search(text):
            named.update(re.findall(r"(?<![$.\w])\w+", text))
    return named & TABLES.keys()


def find_private_imports(text: str) -> list[str]:
    """Return the references to private modules of the SDK in Python code or on a page that shows some."""
    return [match[0] for match in PRIVATE_IMPORT.finditer(text)]


@pytest.mark.parametrize(
    "source",
    [
        "SQL = 'UPDATE jobs SET status = $1'",
        "SQL = 'with gone as (delete from public.jobs where id = $1) select 1'",
        "ASSEMBLED = f'INSERT INTO {NAME}'",
        "def f(): return update(jobs)",
        "def f(): return insert(tables.jobs)",
        "def f(): return jobs.delete()",
        "def f(session): session.update(jobs, status='failed')",
        "def f():\n for table in [jobs]: delete(table)",
        "def f(conn): conn.copy_records_to_table('jobs')",
        "def f(conn): conn.copy_records_to_table(table_name='jobs')",
        "def f(conn): conn.execute('update jobs set status = null')",
        "def f(conn): conn.execute('INSERT\\n  INTO \"jobs\" DEFAULT VALUES')",
        "def f(conn): conn.execute('TRUNCATE scratch, jobs')",
        "def f(conn): conn.execute('COPY jobs FROM STDIN')",
        "def f(conn): conn.execute(f'DELETE FROM {jobs.name}')",
        "def f(conn):\n for name in ['jobs']: conn.execute(f'DELETE FROM {name}')",
        "def f(): return pg_insert(jobs)",
        "def f(): return update(table=jobs)",
        "def f(): return update(OTHER)",
        "def f():\n table = jobs\n return table.update()",
        "def f():\n table = jobs\n return sa.delete(table)",
    ],
)
def test_each_way_to_write_is_found(source: str) -> None:
    names = {
        "jobs": tables.jobs,
        "OTHER": tables.jobs.alias(),
        "tables": tables,
        "ASSEMBLED": "INSERT INTO jobs",
    }
    assert find_written_tables(source, names) == {"jobs"}


def test_only_its_owner_writes_to_a_table() -> None:
    rows = read_rows("docs/concepts/architecture.md", "Table owners")
    allowed = {(module, table) for row in rows if len(row) == 3 for module in row[0] for table in row[1]}
    owners = read_table_owners()
    crossings = set()
    for path in (path for folder in ("runlane", *TOP_LEVEL) for path in (ROOT / folder).rglob("*.py")):
        source = path.read_text()
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if re.search(r"runlane\.db|asyncpg|\b(conn|pool)\.", source):
            name = module.removeprefix("runlane.")
            for table in find_written_tables(source, vars(import_module(module))):
                if name.split(".")[0] not in (owners[table], "maintenance"):
                    crossings.add((name, table))

    assert owners.keys() == TABLES.keys()
    assert crossings == allowed


@pytest.mark.parametrize(
    "source",
    [
        "SQL = 'SELECT FROM scratch s, assets a'",
        "def f(conn): conn.execute(f'SELECT FROM {NAME} s, assets a')",
        "def f(): return lookup_sql('assets', 'id = $1')",
        "def f(): return select(tables.assets)",
    ],
)
def test_each_way_to_name_a_table_is_found(source: str) -> None:
    assert find_named_tables(source, {"tables": tables}) == {"assets"}


def test_engine_names_no_table_of_the_inventory() -> None:
    inventory = {table for table, owner in read_table_owners().items() if owner == "inventory"}
    crossings = set()
    for package in ("runs", "jobs"):
        for path in (ROOT / "runlane" / "registry" / package).glob("*.py"):
            module = import_module(f"runlane.registry.{package}.{path.stem}")
            names = {name: value for name, value in vars(module).items() if name != "__doc__"}
            named = find_named_tables(path.read_text(), names)
            crossings |= {(module.__name__, table) for table in named & inventory}

    assert "assets" in inventory
    assert not crossings


@pytest.mark.parametrize(
    ("source", "is_private"),
    [
        ("import runlane_sdk._engine.cron", True),
        ("from runlane_sdk.testing._runs import Run", True),
        ("from runlane_sdk import task, _discovery", True),
        ("from runlane_sdk import (\n    task,\n    _discovery,\n)", True),
        ("from runlane_sdk import __version__, current_run\n_LIMIT = 1", False),
    ],
)
def test_each_way_to_import_a_private_module_is_found(source: str, *, is_private: bool) -> None:
    assert bool(find_private_imports(source)) == is_private


def test_examples_and_guides_import_only_the_public_sdk() -> None:
    patterns = ("examples/**/*.py", "examples/**/*.md", "docs/guides/**/*.md", "README.md", "sdk/README.md")
    texts = {path: path.read_text() for pattern in patterns for path in ROOT.glob(pattern)}

    assert any("from runlane_sdk import" in text for text in texts.values())
    assert not {path: found for path, text in texts.items() if (found := find_private_imports(text))}


def test_code_map_has_one_row_per_package() -> None:
    packages = [f"runlane/{path.parent.name}/" for path in (ROOT / "runlane").glob("*/__init__.py")]
    expected = [*packages, *(f"{name}/" for name in (*TOP_LEVEL, "migrations", "sdk"))]

    rows = read_rows("docs/concepts/architecture.md", "Code map")
    assert sorted(row[0] for row in rows) == sorted([name] for name in expected)
    assert len(packages) + len([path for path in (ROOT / "runlane").iterdir() if path.is_file()]) <= 20
