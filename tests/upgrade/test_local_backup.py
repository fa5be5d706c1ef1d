"""`runlane up` keeps a backup of its state directory exactly when it upgrades the database."""

import stat
import tarfile

import pytest

from runlane.cli.platform import PlatformOptions, open_platform
from runlane.db.connection import open_connection
from runlane.local.embedded import upgrade_backup
from runlane.local.embedded.errors import StackBusy, StackError
from runlane.local.embedded.state import hold_lock, prepare_folder
from tests.support.servers.sources import stack_environment
from tests.upgrade.test_fence import EARLIER, inspect, set_version

pytestmark = pytest.mark.integration


@pytest.fixture
def folder(tmp_path):
    """A state directory that another version has used."""
    folder = prepare_folder(tmp_path / ".runlane")
    (folder / "postgres").mkdir()
    (folder / "postgres/rows").write_text("1")
    (folder / "logs/api.log").touch()
    return folder


async def test_backup_is_private_and_has_the_data_but_no_earlier_backup(folder):
    (folder / "backups").mkdir()
    (folder / "backups/earlier.tar.gz").touch()

    await upgrade_backup.draft_backup(folder, lambda _: None)
    backup = upgrade_backup.keep_draft(folder)

    assert stat.S_IMODE(backup.stat().st_mode) == 0o600
    with tarfile.open(backup) as archive:
        assert archive.getnames() == [
            f".runlane{each}" for each in ("", "/.gitignore", "/postgres", "/postgres/rows")
        ]


async def test_folder_of_this_version_is_not_backed_up(folder):
    upgrade_backup.record_version(folder)

    await upgrade_backup.draft_backup(folder, lambda _: None)

    assert upgrade_backup.keep_draft(folder) is None


async def test_running_installation_is_not_backed_up(folder):
    with hold_lock(folder), pytest.raises(StackBusy, match="runlane down"):
        await upgrade_backup.draft_backup(folder, lambda _: None)


async def test_failed_backup_stops_the_upgrade_and_leaves_no_draft(folder):
    (folder / "unreadable").symlink_to("missing")

    with pytest.raises(StackError, match="so it was not upgraded"):
        await upgrade_backup.draft_backup(folder, lambda _: None)

    assert list((folder / "backups").iterdir()) == []


@pytest.mark.slow
async def test_only_the_start_that_begins_an_upgrade_keeps_a_backup(tmp_path):
    options = PlatformOptions(tmp_path / "state", processes=(), guarded=True)
    backups = []
    for version in (EARLIER, None, EARLIER):  # The second start finds an interrupted upgrade.
        async with open_platform(options, stack_environment()) as platform:
            backups.append(len(list(platform.stack.folder.glob("backups/*"))))
            async with open_connection(platform.settings.database_url) as conn:
                value = f"'{version}'" if version else "NULL::text"
                await conn.execute(
                    f"CREATE OR REPLACE FUNCTION runlane_version() RETURNS text RETURN {value}"
                )
        (options.state_dir / "version").write_text(EARLIER)

    assert backups == [0, 1, 1]


async def test_external_database_is_not_upgraded_without_a_backup(stack, settings, database, tmp_path):
    await set_version(database, EARLIER)
    external = stack.environment() | {
        "RUNLANE_DATABASE_URL": database.owner,
        "RUNLANE_DATABASE_API_URL": database.api,
        "RUNLANE_DATABASE_SYSTEM_URL": database.system,
    }
    options = PlatformOptions(tmp_path / "state", processes=())

    with pytest.raises(StackError, match="Make a backup, run `runlane admin migrate`"):
        async with open_platform(options, stack_environment() | external):
            pass

    assert not (await inspect(database)).is_interrupted
