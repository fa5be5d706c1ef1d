"""Two nodes of Temporal's production server on one PostgreSQL, behind nginx as their load balancer."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import structlog

from runlane.db.connection import open_connection
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.supervisor import Stack
from runlane.local.embedded.urls import EXTERNAL_VARIABLES
from tests.chaos.fault_injector import RECOVERY_LIMIT_S
from tests.e2e.installation import until
from tests.support.paths import ROOT
from tests.support.servers.go_builds import build_temporal
from tests.support.servers.nginx import run_nginx
from tests.support.servers.sources import stack_environment, temporal_cli

log = structlog.get_logger(__name__)

NODES: Final = {"temporal-1": "127.0.0.11", "temporal-2": "127.0.0.12"}
SHARDS: Final = 512
"""As in the Compose file."""


@dataclass(frozen=True, slots=True)
class TemporalCluster:
    stack: Stack
    address: str
    database_url: str

    async def count_shards(self) -> list[int]:
        """Count each node's history shards. A shard's row names the address of its owner."""
        statement = "SELECT count(*) FROM shards WHERE position($1::bytea IN data) > 0"
        async with open_connection(self.database_url) as conn:
            return [await conn.fetchval(statement, f"{host}:".encode()) for host in NODES.values()]

    async def has_started(self) -> bool:
        return any(await self.count_shards())

    async def is_shared(self) -> bool:
        counts = await self.count_shards()
        return sum(counts) == SHARDS and min(counts) > SHARDS // 4

    async def kill_first_node(self) -> None:
        """Send SIGKILL to a node for good, and wait until the other one owns its shards."""

        async def has_failed_over() -> bool:
            return await self.count_shards() == [0, SHARDS]

        assert await self.is_shared(), "One node already owned most shards."
        log.info("temporal_node_killed", shards=await self.count_shards(), pid=self.stack.kill("temporal-1"))
        await self.stack.stop_process("temporal-1")
        await until(has_failed_over, RECOVERY_LIMIT_S, 1.0)
        log.info("temporal_failed_over")


@asynccontextmanager
async def open_cluster(folder: Path) -> AsyncIterator[TemporalCluster]:
    """Start the cluster on a database server of its own, with the shipped configuration and namespace."""
    programs = await asyncio.to_thread(build_temporal)
    unused = {
        name: "unused" for server in ("valkey", "s3", "temporal") for name in EXTERNAL_VARIABLES[server]
    }
    async with Stack.open(folder, stack_environment() | unused, guarded=True) as stack:
        database = urlsplit(str(stack.database_admin))
        sql = (str(programs / "sql"), "--plugin", "postgres12", "-p", str(database.port))
        login = {"SQL_USER": str(database.username), "SQL_PASSWORD": str(database.password)}
        for name, schema in (("temporal", "temporal"), ("temporal_visibility", "visibility")):
            versions = str(programs / "schema/postgresql/v12" / schema / "versioned")
            for step in (["create"], ["setup-schema", "-v", "0.0"], ["update-schema", "-d", versions]):
                await stack.run_once(ProcessSpec("schema", (*sql, "--db", name, *step), login))
        env = {
            "DB": "postgres12",
            "DB_PORT": str(database.port),
            "POSTGRES_SEEDS": str(database.hostname),
            "POSTGRES_USER": str(database.username),
            "POSTGRES_PWD": str(database.password),
            "SQL_MAX_CONNS": "10",
            "NUM_HISTORY_SHARDS": str(SHARDS),
            "LOG_LEVEL": "warn",
            "TEMPORAL_ALLOW_NO_AUTH": "true",
            "DYNAMIC_CONFIG_FILE_PATH": str(ROOT / "deploy/temporal-dynamicconfig.yaml"),
        }
        address = f"127.0.0.1:{stack.port('balancer')}"
        cluster = TemporalCluster(stack, address, database._replace(path="/temporal").geturl())
        for name, host in NODES.items():
            addresses = {"BIND_ON_IP": host, "TEMPORAL_BROADCAST_ADDRESS": host}
            await stack.start_process(ProcessSpec(name, (str(programs / "server"), "start"), env | addresses))
            # A node can exit if both initialize the empty database at once.
            await until(cluster.has_started, RECOVERY_LIMIT_S, 1.0)
        await until(cluster.is_shared, RECOVERY_LIMIT_S, 1.0)
        balancer = f"""
            upstream nodes {{ {" ".join(f"server {host}:7233;" for host in NODES.values())} keepalive 64; }}
            server {{
                listen {address} http2; client_max_body_size 0; keepalive_requests 1000000; access_log off;
                location / {{ grpc_pass grpc://nodes; grpc_read_timeout 90s; }}
            }}"""
        with run_nginx(folder / "balancer", balancer):
            client = {"TEMPORAL_ADDRESS": address, "PATH": f"{temporal_cli().parent}:{os.environ['PATH']}"}
            script = ("/bin/sh", str(ROOT / "deploy/temporal-namespace.sh"))
            await stack.run_once(ProcessSpec("namespace", script, client))
            yield cluster
