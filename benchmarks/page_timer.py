"""A process that times console pages for `run_pages`, with whichever version of Runlane its Python has.

It reads the settings and a workspace's ID as one line of JSON. For each further line, it opens that path and
prints the milliseconds.
"""

import asyncio
import json
import logging
import sys
import time
from uuid import UUID

import structlog

from runlane.db.connection import open_pool
from runlane.settings import Settings
from tests.support.api_harness import open_api
from tests.support.console.client import signed_in

ANSWER = "milliseconds:"


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    given, workspace_id = json.loads(sys.stdin.readline())
    settings = Settings(**{name: value for name, value in given.items() if name in Settings.model_fields})
    async with (
        await open_pool(settings.database_system_url, size=2, name="bench") as pool,
        open_api(settings, pool) as api,
        signed_in(api, UUID(workspace_id)) as console,
    ):
        while path := (await asyncio.to_thread(sys.stdin.readline)).strip():
            started = time.perf_counter()
            await console.open(path)
            print(ANSWER, 1000 * (time.perf_counter() - started), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
