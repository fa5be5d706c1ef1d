"""conda-forge's servers, set up like managed services: behind TLS from a private CA and a pooler."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import asyncpg
from redis.asyncio import Redis

from runlane.local.embedded.postgres import SUPERUSER
from runlane.local.embedded.supervisor import Stack
from tests.support.servers.nginx import run_nginx
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.sources import CONDA_FORGE, stack_environment
from tests.support.servers.tls import LOOPBACK, Authority, Identity, grpc_front, http_front

_VERIFY = "?sslmode=verify-full"
_TEMPORAL_API_KEY = "temporal-key"


@asynccontextmanager
async def open_managed_services(folder: Path, authority: Authority) -> AsyncIterator[dict[str, str]]:
    """Start the servers and yield the RUNLANE_* variables that lead to them.

    PostgreSQL, PgBouncer and Valkey serve TLS themselves. nginx does it for S3 and for Temporal, where it
    also requires a client certificate and an API key.
    """
    server, client = authority.issue(), authority.issue("runlane.test")
    async with Stack.open(folder, stack_environment(CONDA_FORGE), guarded=True) as stack:
        urls, s3_port, temporal_port = stack.urls, stack.port("s3_tls"), stack.port("temporal_tls")
        await _enable_postgres_tls(stack, server)
        fronts = http_front(s3_port, urls.s3_endpoint, server) + grpc_front(
            temporal_port,
            urls.temporal_address,
            server,
            client_ca_file=authority.ca_file,
            api_key=_TEMPORAL_API_KEY,
        )
        roles = [urls.database_api, urls.database_system, str(stack.database_admin)]
        with (
            run_nginx(folder / "nginx", fronts),
            run_pgbouncer(roles, server, pool_size=12, auth_user=SUPERUSER) as pooler,
        ):
            yield {
                "RUNLANE_CA_FILE": str(authority.ca_file),
                "RUNLANE_DATABASE_URL": urls.database_owner + _VERIFY,
                "RUNLANE_DATABASE_API_URL": pooler.url(urls.database_api) + _VERIFY,
                "RUNLANE_DATABASE_SYSTEM_URL": pooler.url(urls.database_system) + _VERIFY,
                "RUNLANE_DATABASE_DIRECT_URL": urls.database_system + _VERIFY,
                "RUNLANE_REDIS_URL": await _enable_valkey_tls(stack, server),
                "RUNLANE_S3_ENDPOINT": f"https://{LOOPBACK}:{s3_port}",
                "RUNLANE_S3_ACCESS_KEY": urls.s3_access_key,
                "RUNLANE_S3_SECRET_KEY": urls.s3_secret_key,
                "RUNLANE_TEMPORAL_ADDRESS": f"https://{LOOPBACK}:{temporal_port}",
                "RUNLANE_TEMPORAL_API_KEY": _TEMPORAL_API_KEY,
                "RUNLANE_TEMPORAL_TLS_CERT_FILE": str(client.cert_file),
                "RUNLANE_TEMPORAL_TLS_KEY_FILE": str(client.key_file),
            }


async def _enable_postgres_tls(stack: Stack, identity: Identity) -> None:
    data = stack.folder / "postgres" / "data"
    for name, source in (("server.crt", identity.cert_file), ("server.key", identity.key_file)):
        (data / name).touch(mode=0o600)
        (data / name).write_bytes(source.read_bytes())
        os.chown(data / name, data.stat().st_uid, -1)
    conn = await asyncpg.connect(stack.database_admin)
    try:
        await conn.execute("ALTER SYSTEM SET ssl = on")
    finally:
        await conn.close()
    await stack.restart("postgres")


async def _enable_valkey_tls(stack: Stack, identity: Identity) -> str:
    """Open a TLS port and return its URL."""
    port = stack.port("redis_tls")
    files = ("tls-cert-file", str(identity.cert_file), "tls-key-file", str(identity.key_file))
    async with Redis.from_url(stack.urls.redis) as redis:
        await redis.config_set(*files, "tls-auth-clients", "no", "tls-port", port)
    return stack.urls.redis.replace("redis:", "rediss:").replace(f":{stack.port('redis')}/", f":{port}/")
