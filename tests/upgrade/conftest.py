from uuid import uuid4

import pytest

from tests.support.databases import Database, execute_as_admin
from tests.upgrade.dumps import Dump


@pytest.fixture(scope="session")
def environments(tmp_path_factory):
    """The folder in which the releases are installed."""
    return tmp_path_factory.mktemp("releases")


@pytest.fixture
async def load(stack):
    """Provide a function that loads a release's dump into a new database."""
    names = []

    async def load_dump(version):
        names.append(f"t_{uuid4().hex[:12]}")
        await execute_as_admin(stack, f"CREATE DATABASE {names[-1]} OWNER runlane")
        await Dump.load(version).load_into(stack, names[-1])
        return Database.named(stack, names[-1])

    yield load_dump
    await execute_as_admin(stack, *(f"DROP DATABASE {name} WITH (FORCE)" for name in names))
