"""Tasks that use the client or context variables."""

import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextvars import ContextVar
from multiprocessing import get_context
from typing import Any
from uuid import UUID

from pydantic import SecretStr

from runlane_sdk import Client, client, current_context, task

TENANT = ContextVar[str]("tenant")
TENANT.set("imported")


@task
def set_tenant() -> str:
    return str(TENANT.set("leaked").old_value)


@task
def where() -> UUID:
    return current_context().item.workspace_id


def _ask() -> UUID:
    return where.enqueue().result()


@task
async def ask_async() -> UUID:
    return _ask()


@task
def ask(how: str) -> UUID:
    if how == "client":
        with Client() as own:
            return UUID(own.enqueue(where.kind.name, after=[where.enqueue()]).result())
    if how == "impatient":
        vars(client)["MAX_WAIT_FOR_START_S"] = 0
    if how in ("direct", "impatient"):
        return _ask()
    with ThreadPoolExecutor() if how == "thread" else ProcessPoolExecutor(1, get_context(how)) as pool:
        return pool.submit(_ask).result()


@task
def read_item(item: UUID) -> Any:
    return Client().result(item, 0)


@task
def depend(item: UUID) -> None:
    where.using(after=[item]).enqueue()


@task
def list_runs() -> None:
    list(Client().runs())


@task
def load_profile_in_subprocess() -> str:
    program = "from runlane_sdk._transport.rest import load_profile; load_profile()"
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr


@task
def return_secret() -> SecretStr:
    return SecretStr("hunter2")


@task
async def return_numbered() -> Any:
    return {1: "one"}
