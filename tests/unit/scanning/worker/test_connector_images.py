"""The files that `connectors/build.py` puts into an image."""

import io
import tarfile
from pathlib import Path

import pytest

from connectors import build


@pytest.mark.skipif(not Path("/etc/ld.so.cache").exists(), reason="This system's loader has no cache.")
def test_program_comes_with_its_libraries_and_the_cache_that_finds_them(tmp_path: Path) -> None:
    (tmp_path / "root.txt").write_text("program /bin/bash /bin/sh")

    with tarfile.open(fileobj=io.BytesIO(build._root(tmp_path))) as archive:
        names = archive.getnames()

    assert {"bin/sh", "etc/ld.so.cache"} <= set(names)
    assert any("/libc.so" in name for name in names)
