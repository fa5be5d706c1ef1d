"""The recorder of what a release must keep compatible. Run it with `make freeze`.

It saves the event schemas, and lists the digests of the new migrations and event schemas in `released.txt`,
under the version in `pyproject.toml`. Until that version is published, `--again` replaces its entries. The
migrations of earlier versions are never replaced.
"""

import hashlib
import json
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.payloads.base import EVENT_SCHEMA_VERSION
from tests.support.event_compatibility import breaking_changes, get_shapes
from tests.support.paths import ROOT


@dataclass(frozen=True, slots=True)
class ReleasedFiles:
    """The files of a folder that never change once they are released."""

    folder: Path
    patterns: tuple[str, ...]
    editable: tuple[str, ...] = ()

    def read_releases(self) -> dict[str, dict[str, str]]:
        """Return the digests by version and relative path."""
        releases: dict[str, dict[str, str]] = {}
        for section in (self.folder / "released.txt").read_text().split("# ")[1:]:
            version, *lines = section.splitlines()
            releases[version] = {name: digest for digest, name in map(str.split, lines)}
        return releases

    def read_digests(self) -> dict[str, str]:
        return {name: digest for files in self.read_releases().values() for name, digest in files.items()}

    def compute_digests(self) -> dict[str, str]:
        paths = sorted(path for pattern in self.patterns for path in self.folder.rglob(pattern))
        return {
            name: hashlib.sha256(path.read_bytes()).hexdigest()
            for path in paths
            if (name := str(path.relative_to(self.folder))) not in self.editable
        }

    def find_changed(self) -> list[str]:
        """Return the released files that were edited or deleted."""
        current = self.compute_digests()
        return [name for name, digest in self.read_digests().items() if current.get(name) != digest]

    def record(self, version: str) -> None:
        """List the files that no other version has under this one."""
        releases = self.read_releases()
        releases[version] = {}
        listed = {name for files in releases.values() for name in files}
        releases[version] = {
            name: each for name, each in self.compute_digests().items() if name not in listed
        }
        lines = []
        for each, files in releases.items():
            lines += [f"# {each}\n", *(f"{digest}  {name}\n" for name, digest in files.items())]
        (self.folder / "released.txt").write_text("".join(lines))


MIGRATIONS: Final = ReleasedFiles(
    ROOT / "migrations",
    ("*.py", "*.sql"),
    editable=(
        *("__init__.py", "env.py", "survey.py"),
        *("fence.sql", "member_views.sql", "revision_table.sql", "schema.sql"),
    ),
)
"""No revision reads the editable files. The members' views are recreated by each `runlane admin migrate`."""

EVENT_SCHEMAS: Final = ROOT / f"tests/contracts/events-v{EVENT_SCHEMA_VERSION}.json"
"""Those of the latest release. They cover the earlier ones, because no release may break them."""


def main() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    if version in MIGRATIONS.read_releases() and sys.argv[1:] != ["--again"]:
        sys.exit(
            f"{version} is already frozen. Raise the version in pyproject.toml or, "
            f"if nobody has installed {version} yet, run `make freeze ARGS=--again`."
        )
    shapes = get_shapes(LEAVES.values())
    if EVENT_SCHEMAS.exists() and (broken := breaking_changes(json.loads(EVENT_SCHEMAS.read_text()), shapes)):
        sys.exit(f"Make these changes compatible, or increase EVENT_SCHEMA_VERSION: {'; '.join(broken)}")
    EVENT_SCHEMAS.write_text(json.dumps(shapes, indent=1, sort_keys=True) + "\n")
    MIGRATIONS.record(version)


if __name__ == "__main__":
    main()
