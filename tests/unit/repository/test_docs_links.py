"""Check the links, paths, settings, commands and endpoints in hand-written documentation."""

import json
import re
import shlex
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from typer.core import TyperGroup
from typer.main import get_command

from runlane.cli import app
from runlane.settings import LAUNCH_VARIABLES, Settings
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
PAGES = sorted(
    {*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("sdk/*.md"), *ROOT.glob("benchmarks/*.md")}
    - set(DOCS.glob("generated/*"))
)

CODE_BLOCK = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```$", re.DOTALL | re.MULTILINE)
CODE_SPAN = re.compile(r"`([^`\n]+)`")
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
API_ENTRY = re.compile(r"^::: (\S+)$", re.MULTILINE)
FILE_PATH = re.compile(r"(?:[\w.-]+/)+[\w.-]*")
SETTING = re.compile(r"RUNLANE_[A-Z0-9_]+")
ENDPOINT = re.compile(r"`((?:GET|POST|PUT|PATCH|DELETE) /v1/[\w/{}-]+)")
PATH_PARAMETER = re.compile(r"\{\w+\}")
COMMAND_MENTION = re.compile(r"runlane(?<![\w.-]runlane) ((?:[a-z][a-z-]* ?)+)")
NOT_COMMANDS = re.compile(r'b"runlane|from runlane|(?:COPY |skuid != |chown=|install )runlane')
"""Key derivation labels, imports, and the names of a folder, a user and a Helm release."""
STRING_CONTINUATION = re.compile(r'"\n +f?"')

CLI = get_command(app)
SOURCE_DIRECTORIES = {path.name for path in ROOT.iterdir() if path.is_dir()} - {".runlane", ".venv", ".tools"}

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose(page: Path) -> str:
    """Return the page's text without code blocks."""
    return CODE_BLOCK.sub("", page.read_text())


def anchors(page: Path) -> set[str]:
    titles = (re.sub(r"[^\w\- ]", "", title.lower()) for title in HEADING.findall(prose(page)))
    return {title.replace(" ", "-") for title in titles} | set(API_ENTRY.findall(prose(page)))


def relative_links(page: Path) -> Iterator[tuple[Path, str]]:
    """Yield the target file and anchor of each relative link."""
    for link in LINK.findall(prose(page)):
        if "://" not in link:
            path, _, anchor = link.partition("#")
            yield (page.parent / path).resolve() if path else page, anchor


def invocations(page: Path, program: str) -> Iterator[list[str]]:
    """Yield the arguments of each call to the program in shell blocks and inline code."""
    blocks = [body for language, body in CODE_BLOCK.findall(page.read_text()) if language == "sh"]
    lines = "".join(blocks).replace("\\\n", " ").splitlines()
    for text in (*lines, *CODE_SPAN.findall(prose(page))):
        for command in re.split(r"&&|\|", text):
            if command.strip().startswith(f"{program} "):
                yield shlex.split(command, comments=True)[1:]


@each_page
def test_relative_links_resolve(page: Path) -> None:
    for target, anchor in relative_links(page):
        assert target.is_file()
        assert not anchor or anchor in anchors(target)


@each_page
def test_mentioned_paths_exist(page: Path) -> None:
    spans = [span for span in CODE_SPAN.findall(prose(page)) if FILE_PATH.fullmatch(span)]
    paths = [span for span in spans if span.split("/")[0] in SOURCE_DIRECTORIES]

    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_mentioned_modules_exist() -> None:
    modules = {name for page in PAGES for name in re.findall(r"python -m ([a-z0-9_.]+)", page.read_text())}

    assert [name for name in modules if find_spec(name) is None] == []


@each_page
def test_mentioned_settings_exist(page: Path) -> None:
    known = {f"RUNLANE_{name.upper()}" for name in Settings.model_fields} | LAUNCH_VARIABLES

    assert {name for name in SETTING.findall(page.read_text()) if not name.endswith("_")} <= known


@each_page
def test_mentioned_cli_commands_exist(page: Path) -> None:
    for arguments in invocations(page, "runlane"):
        command, remaining = CLI, list(arguments)
        while remaining and isinstance(command, TyperGroup) and remaining[0] in command.commands:
            command = command.commands[remaining.pop(0)]
        known = {
            option for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)
        } | {"--help"}

        assert remaining in (["--help"], ["--version"]) or not isinstance(command, TyperGroup), arguments
        assert {word.partition("=")[0] for word in remaining if word.startswith("--")} <= known, arguments


def shipped_texts() -> Iterator[tuple[Path, str]]:
    """Yield the product's sources, templates, deployment files, examples and pages."""
    folders = (
        "runlane",
        "api",
        "lanes",
        "activities",
        "workflows",
        "migrations",
        "sdk",
        "deploy",
        "examples",
    )
    suffixes = {".py", ".html", ".js", ".sql", ".sh", ".yml", ".yaml", ".tpl", ".service", ".env", ".md"}
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in suffixes]
    for path in (
        *files,
        *PAGES,
        *(ROOT / name for name in ("Dockerfile", "docker-compose.yml", ".env.example")),
    ):
        if ".venv" not in path.parts:
            yield path, NOT_COMMANDS.sub("", STRING_CONTINUATION.sub("", path.read_text()))


def test_commands_in_messages_and_deployment_files_exist() -> None:
    mentions = [(path, words) for path, text in shipped_texts() for words in COMMAND_MENTION.findall(text)]
    chart = ROOT / "deploy/helm/values.yaml"
    mentions += [
        (chart, words.replace(",", "")) for words in re.findall(r"args: \[(.+)\]", chart.read_text())
    ]
    unknown = []
    for path, words in mentions:
        command, remaining = CLI, words.split()
        while remaining and isinstance(command, TyperGroup) and remaining[0] in command.commands:
            command = command.commands[remaining.pop(0)]
        if remaining and isinstance(command, TyperGroup):
            unknown.append(f"{path.relative_to(ROOT)}: runlane {words}")

    assert len(mentions) > 300
    assert not unknown, "\n".join(unknown)


@each_page
def test_mentioned_make_targets_exist(page: Path) -> None:
    phony = re.search(r"^\.PHONY: (.+)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert phony is not None
    targets = set(phony[1].split())
    dev_cases = re.findall(r"^([a-z| -]+)\)", (ROOT / "dev").read_text(), re.MULTILINE)

    mentioned = {arguments[0] for program in ("make", "./dev") for arguments in invocations(page, program)}

    assert mentioned <= targets
    assert targets <= {name for case in dev_cases for name in case.replace("|", " ").split()}


def test_mentioned_endpoints_exist() -> None:
    paths = json.loads((DOCS / "generated/openapi.json").read_text())["paths"]
    known = {PATH_PARAMETER.sub("{}", f"{method.upper()} {path}") for path in paths for method in paths[path]}
    pages = [page for page in PAGES if page.name != "CHANGELOG.md"]

    mentioned = {PATH_PARAMETER.sub("{}", text) for page in pages for text in ENDPOINT.findall(prose(page))}

    assert mentioned - known == set()


def test_every_page_and_image_is_linked() -> None:
    linked = {target for page in PAGES for target, _ in relative_links(page)}

    assert {*DOCS.rglob("*.md"), *DOCS.glob("images/*")} - linked <= {DOCS / "README.md"}
