import shutil
import tarfile

import pytest

from runlane.local.embedded import origin


@pytest.fixture
def folder(tmp_path):
    (folder := tmp_path / "state").mkdir()
    assert not origin.is_copy(folder)
    origin.adopt(folder)
    return folder


def test_copy_and_unpacked_archive_are_noticed_until_they_are_adopted(folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "copy")
    with tarfile.open(tmp_path / "backup.tar", "w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(folder, "state")
    shutil.rmtree(folder)
    with tarfile.open(tmp_path / "backup.tar") as archive:
        archive.extractall(tmp_path, filter="data")

    assert [origin.is_copy(each) for each in (copy, folder)] == [True, True]
    origin.adopt(copy)
    assert not origin.is_copy(copy)


def test_moving_it_or_changing_its_permissions_makes_no_copy(folder, tmp_path):
    for path in folder.iterdir():
        path.chmod(0o640)

    assert not origin.is_copy(folder.rename(tmp_path / "moved"))
