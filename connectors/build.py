"""Build connector images from local files only.

`python connectors/build.py connectors/ports_scanner/nmap` builds the image and prints its id. Add that id to
the scan worker's list of allowed images, and set it as `digest` in the connector's manifest.

The file `root.txt` in the connector's folder lists the image's contents, one entry per line:

    program /usr/bin/busybox /bin/busybox  a program and its shared libraries; the second path is optional
    file    ./echo.sh /bin/echo-job        a file; ./ refers to the connector's folder
    tree    /usr/share/nmap                a folder and its contents
    link    /bin/sh busybox                a symbolic link and its target
"""

import argparse
import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import docker

DEFAULT_ENGINE: Final = "unix:///var/run/docker.sock"

_LOADER_CACHE: Final = "/etc/ld.so.cache"
_FOLDERS: Final = ("tmp", "proc", "dev", "sys", "etc")


def build(folder: Path, engine_url: str) -> str:
    """Build a connector's image and return its id. Raise `FileNotFoundError` if a listed file is missing."""
    client = docker.APIClient(base_url=engine_url, timeout=600)
    try:
        context = _archive({"Dockerfile": (folder / "Dockerfile").read_bytes(), "root.tar": _root(folder)})
        tag = f"runlane-connector/{folder.name}:built"
        output = client.build(
            fileobj=io.BytesIO(context), custom_context=True, tag=tag, rm=True, forcerm=True, decode=True
        )
        for line in output:
            if "error" in line:
                raise RuntimeError(line["error"])
        image_id: str = client.inspect_image(tag)["Id"]
        return image_id
    finally:
        client.close()


def _root(folder: Path) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name in _FOLDERS:
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o1777 if name == "tmp" else 0o755
            archive.addfile(entry)
        seen: set[str] = set()
        for line in (folder / "root.txt").read_text().splitlines():
            words = line.split("#")[0].split()
            for source, name in _entries(folder, words) if words else ():
                if name not in seen:
                    seen.add(name)
                    _add(archive, source, name)
    return content.getvalue()


def _entries(folder: Path, words: list[str]) -> Iterator[tuple[Path | str, str]]:
    """Translate one line of `root.txt`, the list of an image's contents, into files and symbolic links.

    Yields `(local path, path in the image)` for a file, and `(link target, path in the image)` for a link.
    """
    match words:
        case ["file", source]:
            yield Path(source), source
        case ["file", source, name]:
            yield folder / source, name
        case ["link", name, target]:
            yield target, name
        case ["tree", source]:
            yield from ((path, str(path)) for path in sorted(Path(source).rglob("*")) if path.is_file())
        case ["program", source, *names]:
            yield Path(source), names[0] if names else source
            yield from ((Path(library), library) for library in _libraries(source))
        case _:
            raise ValueError(
                f"Cannot parse this line of root.txt: {' '.join(words)!r}. A line must start with "
                "'program', 'file', 'tree' or 'link', followed by the paths."
            )


def _libraries(program: str) -> list[str]:
    ldd = shutil.which("ldd") or "/usr/bin/ldd"
    # ldd fails for static programs, which need no libraries.
    output = subprocess.run([ldd, program], check=False, capture_output=True, text=True).stdout
    paths = [word for line in output.splitlines() for word in line.split() if word.startswith("/")]
    # Only its cache tells the loader about a library outside the default folders, such as a newer compiler's.
    return [*paths, _LOADER_CACHE] if paths and os.path.isfile(_LOADER_CACHE) else paths


def _add(archive: tarfile.TarFile, source: Path | str, name: str) -> None:
    entry = tarfile.TarInfo(name.lstrip("/"))
    if isinstance(source, str):
        entry.type, entry.linkname = tarfile.SYMTYPE, source
        archive.addfile(entry)
        return
    content = source.read_bytes()  # follows symbolic links
    entry.size = len(content)
    entry.mode = 0o755 if os.access(source, os.X_OK) else 0o644
    archive.addfile(entry, io.BytesIO(content))


def _archive(files: dict[str, bytes]) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            archive.addfile(entry, io.BytesIO(text))
    return content.getvalue()


def main() -> None:
    parser = argparse.ArgumentParser(description="Build connector images from local files.")
    parser.add_argument("folders", nargs="+", type=Path)
    parser.add_argument("--engine", default=os.environ.get("DOCKER_HOST", DEFAULT_ENGINE))
    arguments = parser.parse_args()
    for folder in arguments.folders:
        print(f"{folder.name} {build(folder, arguments.engine)}")


if __name__ == "__main__":
    main()
