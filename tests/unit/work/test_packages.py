"""Loading of work kinds and handlers from installed packages."""

import hashlib
import re
import tomllib
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Generic
from uuid import UUID, uuid4

import pytest

from runlane.core.errors import Invalid
from runlane.work import (
    CurrentItem,
    FollowUp,
    FollowUpOptions,
    HandlerContext,
    KindRegistry,
    Payload,
    PermanentError,
    WorkKind,
)
from runlane.work.failures import classify
from runlane.work.handlers import AttemptEffects, PayloadT_co
from runlane.work.kinds import BUILT_IN_KINDS
from runlane.work.registry import ENTRY_POINT_GROUP, load_registry
from tests.support.paths import ROOT
from tests.support.work.kind_packages import Install, install_example, package_installer

PAGE = ROOT / "docs/guides/work-queue.md"
PLAIN = FollowUpOptions()


install = pytest.fixture(package_installer)


@pytest.fixture
def example(install: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> KindRegistry:
    """Return a registry with the example package, configured to seal folders under `tmp_path`."""
    install_example(install)
    monkeypatch.setenv("SEALED_FOLDERS", str(tmp_path))
    return load_registry()


class RecordingContext(Generic[PayloadT_co]):
    """A handler context that records its calls and is never cancelled."""

    def __init__(self, registry: KindRegistry, kind: str, payload: PayloadT_co) -> None:
        self.effects = AttemptEffects(registry)
        self.item = CurrentItem(uuid4(), uuid4(), kind, payload, attempt=1)
        self.is_cancelled = False
        self.progress_reports: list[tuple[str, int | None, int | None]] = []

    async def extend_lease(self, duration: timedelta) -> bool:
        return duration > timedelta(0)

    async def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        self.progress_reports.append((note, done, total))

    def use(self, **amounts: float) -> None:
        self.effects.use(**amounts)

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: FollowUpOptions = PLAIN,
    ) -> FollowUp:
        return self.effects.follow_up(kind, payload, after, options)


async def run_handler(registry: KindRegistry, kind: str, **fields: object) -> RecordingContext[Payload]:
    checked = registry.check(kind, fields)
    attempt = RecordingContext(registry, kind, registry.parse_payload(kind, checked.payload))
    context: HandlerContext[Payload] = attempt
    await registry.handler(kind).run(context)
    return attempt


def load_error() -> Invalid:
    with pytest.raises(Invalid) as raised:
        load_registry()
    assert raised.value.code == "kind.package"
    return raised.value


def test_built_in_kinds_exist_without_packages() -> None:
    assert {kind.name for kind in load_registry().kinds} == {kind.name for kind in BUILT_IN_KINDS}


def test_installed_example_is_discovered(example: KindRegistry) -> None:
    own = {kind.name for kind in example.kinds} - {kind.name for kind in BUILT_IN_KINDS}

    assert own == {"digest_file", "seal_folder"}
    assert {example.handler(name).kind.name for name in own} == own
    with pytest.raises(Invalid, match="has no handler"):
        example.handler("render_doc")


async def test_example_enqueues_missing_digests_before_sealing(example: KindRegistry, tmp_path: Path) -> None:
    (tmp_path / "box").mkdir()
    for name in ("a.txt", "b.txt"):
        (tmp_path / "box" / name).write_text(name * 3)

    first = await run_handler(example, "digest_file", folder="box", name="a.txt")
    early = await run_handler(example, "seal_folder", folder="box")
    for follow_up in early.effects.follow_ups:
        last = await run_handler(
            example,
            follow_up.work.kind.name,
            **example.parse_payload(follow_up.work.kind.name, follow_up.work.payload).model_dump(),
        )

    assert first.effects.usage == {"read_bytes": 15}
    assert early.progress_reports == [("checked digests", 1, 2)]
    assert [follow_up.work.kind.name for follow_up in early.effects.follow_ups] == [
        "digest_file",
        "seal_folder",
    ]
    assert early.effects.follow_ups[1].after == (early.effects.follow_ups[0],)
    assert last.effects.follow_ups == ()
    lines = [f"{hashlib.sha256((name * 3).encode()).hexdigest()}  {name}\n" for name in ("a.txt", "b.txt")]
    assert (tmp_path / "box/.seal").read_text() == hashlib.sha256("".join(lines).encode()).hexdigest()


async def test_example_handlers_are_idempotent(example: KindRegistry, tmp_path: Path) -> None:
    (tmp_path / "box").mkdir()
    (tmp_path / "box/a.txt").write_text("a")

    for _ in range(2):
        await run_handler(example, "digest_file", folder="box", name="a.txt")
        await run_handler(example, "seal_folder", folder="box")

    assert sorted(path.name for path in (tmp_path / "box").rglob("*")) == [
        *(".digests", ".seal", "a.txt", "a.txt.sha256"),
    ]


@pytest.mark.parametrize("name", ["..", "a/b", ".digests", "", "a\n", "/etc/passwd"])
def test_example_rejects_paths_outside_its_folder(example: KindRegistry, name: str) -> None:
    with pytest.raises(Invalid, match="Invalid payload for digest_file"):
        example.check("digest_file", {"folder": "box", "name": name})


async def test_example_fails_permanently_for_a_missing_folder_or_file(
    example: KindRegistry, tmp_path: Path
) -> None:
    with pytest.raises(PermanentError, match="Folder box not found"):
        await run_handler(example, "digest_file", folder="box", name="a.txt")
    (tmp_path / "box").mkdir()
    with pytest.raises(FileNotFoundError) as gone:
        await run_handler(example, "digest_file", folder="box", name="a.txt")

    assert not classify(gone.value).is_transient


def fences(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)


async def test_package_in_the_guide_loads_and_runs(install: Install) -> None:
    (source,), (declaration,) = fences("python"), fences("toml")
    points = tomllib.loads(declaration)["project"]["entry-points"][ENTRY_POINT_GROUP]
    install("letter-kinds", points, letter_kinds=source)

    attempt = await run_handler(load_registry(), "send_letter", letter_id="letter:1", copies=2)

    assert attempt.effects.usage == {"letters": 2}
    assert [follow_up.work.payload for follow_up in attempt.effects.follow_ups] == [
        '{"letter_id":"letter:1"}'
    ]


KIND = """
from runlane.work import HandlerContext, WorkKind, Payload, handler
class Letter(Payload):
    to: str
SEND = WorkKind(name="send_letter", payload=Letter)
@handler(SEND)
async def send(context: HandlerContext[Letter]) -> None: ...
def register(registry):
    registry.declare(SEND)
    registry.add(send)
"""
BROKEN = {
    "absent": ("nowhere:register", "", "ModuleNotFoundError"),
    "no_attribute": ("no_attribute:register", "", "AttributeError"),
    "no_function": ("no_function:register", "register = 7", "must be a function"),
    "syntax": ("syntax:register", "def register(:", "SyntaxError"),
    "at_import": ("at_import:register", "raise OSError('disk')", "OSError: disk"),
    "at_registering": ("at_registering:register", "def register(registry): 1 / 0", "ZeroDivisionError"),
    "of_two": ("of_two:register", "def register(registry, more): ...", "TypeError"),
    "bad_kind": ("bad_kind:register", KIND.replace("send_letter", "Send"), "kind.contract"),
    "unknown": ("unknown:register", KIND.replace("    registry.declare(SEND)\n", ""), "kind.unknown"),
    "taken": ("taken:register", KIND.replace("send_letter", "render_doc"), "kind.duplicate"),
    "twice": ("twice:register", KIND + "    registry.add(send)\n", "kind.duplicate_handler"),
    "plain": ("plain:register", KIND.replace("async def", "def"), "kind.handler"),
}


@pytest.mark.parametrize("name", BROKEN)
def test_broken_package_is_reported_with_the_reason(install: Install, name: str) -> None:
    value, source, reason = BROKEN[name]
    install("some-kinds", {name: value}, **({name: source} if source or name == "no_attribute" else {}))

    error = load_error()

    assert error.fields.keys() == {f"{name} (some-kinds 0.1.0)"}
    assert reason in error.fields[f"{name} (some-kinds 0.1.0)"]


def test_all_broken_packages_are_reported_together(install: Install) -> None:
    install("good-kinds", {"letters": "letters:register"}, letters=KIND)
    install("bad-kinds", {"a": "nowhere:register", "b": "elsewhere:register"})

    assert load_error().fields.keys() == {"a (bad-kinds 0.1.0)", "b (bad-kinds 0.1.0)"}


def test_two_packages_cannot_declare_the_same_kind(install: Install) -> None:
    install("some-kinds", {"letters": "letters:register"}, letters=KIND)
    install("other-kinds", {"posts": "posts:register"}, posts=KIND)

    error = load_error()

    assert error.fields == {
        "posts (other-kinds 0.1.0)": "kind.duplicate: Work kind send_letter is already declared."
    }
