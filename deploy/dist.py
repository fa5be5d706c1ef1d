"""Build a release: both wheels, their constraints, the documents for users and the dependencies' licenses.

`make dist` runs this in an environment with the packages of `requirements.lock`, whose metadata it reads.
"""

import argparse
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import Distribution, distribution
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

ROOT: Final = Path(__file__).resolve().parent.parent
UV: Final = shutil.which("uv", path=ROOT / ".tools/uv/bin") or "uv"
DOCUMENTS: Final = ("CHANGELOG.md", "LICENSE", "SECURITY.md")

_AWS: Final = ("botocore", "jmespath")
_SCREENSHOTS: Final = ("playwright", "pyee")
_PERMISSIVE: Final = re.compile(
    r"(Apache([- ]2(\.0)?| Software)|(3-Clause )?BSD|BSD-[23]-Clause|ISC|MIT(-0)?|PSF(-2\.0|L)|Unlicense)"
    r"( License)?"
)
"""SPDX identifiers, and their spellings in metadata that predates PEP 639."""


def read_lock(name: str) -> list[Requirement]:
    """Return the pins of a lock file, for all platforms and Python versions."""
    return [*map(Requirement, re.findall(r"^(\w.*) \\$", (ROOT / name).read_text(), re.MULTILINE))]


def describe_license(package: Distribution) -> str:
    """Return a package's declared license as Markdown, with a mark if it is not permissive.

    Raises:
        SystemExit: The license is missing, or not known to suit a product under Apache-2.0.
    """
    metadata = package.metadata
    fields = [*metadata.get_all("License-Expression", []), *metadata.get_all("License", [])]
    classifiers = [text for text in metadata.get_all("Classifier", []) if text.startswith("License ::")]
    declared = next((str(text).splitlines()[0] for text in fields if text), None) or " AND ".join(
        text.rpartition(" :: ")[2] for text in classifiers
    )
    terms = {term.strip("()") for term in re.split(" AND | OR ", declared)}
    restrictive = {term for term in terms if not _PERMISSIVE.fullmatch(term)}
    if restrictive - {"MPL-2.0"}:
        raise SystemExit(
            f"{package.name} declares the license {declared!r}. "
            "Replace the package, or review its license and add it to deploy/dist.py."
        )
    return f"{declared} **(file-level copyleft)**" if restrictive else declared


def license_rows() -> Iterator[str]:
    """Yield a Markdown table row for each package that the server and its extras install here."""
    # Of the extras that install a package, the smallest comes last.
    extras = (
        {pin.name: "`server`" for pin in read_lock("deploy/requirements.lock")}
        | dict.fromkeys(_AWS, "`aws`")
        | dict.fromkeys(_SCREENSHOTS, "`screenshots`")
        | {pin.name: "" for pin in read_lock("deploy/worker.lock")}
    )
    for pin in read_lock("requirements.lock"):
        if pin.marker and not pin.marker.evaluate():
            continue
        package = distribution(pin.name)
        extra = extras.get(pin.name, "`embedded`")
        yield f"| {pin.name} | {package.version} | {describe_license(package)} | {extra} |\n"


def ask_git_to_track(folder: Path) -> None:
    """Override a project's rules such as `*.whl`, because its lock file and its image need these files.

    A `.gitignore` of the user's is left alone.
    """
    path = folder / ".gitignore"
    if not path.exists():
        names = "".join(f"!/{name}\n" for name in ("*.whl", "*.md", "LICENSE", "constraints.txt"))
        path.write_text(f"# Created by Runlane. Commit these files.\n{names}")


def build(folder: Path) -> None:
    """Write the release into `folder`, replacing files of the same names."""
    licenses = (ROOT / "deploy/dependency-licenses.md").read_text() + "".join(license_rows())
    options = ["--quiet", "--wheel", "--python", sys.executable, "--build-constraints", "deploy/build.lock"]
    options.append("--no-create-gitignore")
    for project in ("sdk", "."):
        subprocess.run([UV, "build", *options, "--out-dir", folder.resolve(), project], cwd=ROOT, check=True)
    ask_git_to_track(folder)
    for name in DOCUMENTS:
        shutil.copy(ROOT / name, folder)
    (folder / "DEPENDENCY-LICENSES.md").write_text(licenses)
    # Hashes would make pip refuse the two wheels, which have none.
    (folder / "constraints.txt").write_text("".join(f"{pin}\n" for pin in read_lock("requirements.lock")))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=Path("dist"))
    output = parser.parse_args().folder
    build(output)
    sys.stdout.writelines(f"{path}\n" for path in sorted(output.glob("[!.]*")))
