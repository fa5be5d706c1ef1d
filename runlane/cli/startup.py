"""Checks of a process's settings at start-up. A failed check stops the process and says what to fix.

A check fails if a server rejects the settings, for example because a password is wrong. A server that does
not answer may still be starting, so it does not fail the check.
"""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Collection
from contextlib import suppress
from importlib.util import find_spec
from typing import Final

from runlane.cli.errors import Cause, CommandError, ExitCode
from runlane.cli.stopped import refuse_if_stopped
from runlane.core.errors import Unavailable, find_cause
from runlane.core.files import create_ignored_folder
from runlane.core.proxies import find_proxy
from runlane.settings import DIRECT_URL_REQUIRED, Settings, invalid_settings, variable

CHECK_TIMEOUT_S: Final = 3.0
SDK_SHUTDOWN_DELAY_S: Final = 0.2
TEMPORAL_ATTEMPTS: Final = 30
"""A server that rejects a connection also closes it, and the SDK sometimes reports only the closing."""

_CA_REMEDY: Final = (
    "Check the host name, and set RUNLANE_CA_FILE if the certificate is from a private authority."
)
_TEMPORAL_CREDENTIALS: Final = "Check RUNLANE_TEMPORAL_API_KEY and RUNLANE_TEMPORAL_TLS_CERT_FILE."
_TEMPORAL_REJECTIONS: Final = {
    # The SDK reports all connection failures as text.
    "InvalidCertificate": f"Its certificate is not trusted. {_CA_REMEDY}",
    "InvalidContentType": "It does not use TLS. Use its TLS port, or http://host:port.",
    "AlertReceived": f"It ended the TLS handshake. {_TEMPORAL_CREDENTIALS}",
    "Unauthenticated": f"It rejected the credentials. {_TEMPORAL_CREDENTIALS}",
    "PermissionDenied": f"It denied access. {_TEMPORAL_CREDENTIALS}",
    "FRAME_SIZE_ERROR": "It does not answer gRPC without TLS. Use https://host:port, or check the port.",
    "with status: 40": f"A proxy refused the call. {_TEMPORAL_CREDENTIALS}",
}
_CONNECTION_CLOSED: Final = ("hyper::Error(Canceled", "ConnectionReset", "BrokenPipe", "UnexpectedEof")


def check_values(settings: Settings, required: Collection[str]) -> None:
    """Check the values of the `Settings` fields named in `required`, without contacting a server.

    Raises:
        Invalid: A setting is missing or unusable.
    """
    # The direct URL has a default. Requiring it only selects its check in `check_servers`.
    missing = [name for name in required if name != "database_direct_url" and not getattr(settings, name)]
    if missing:
        if not (settings.database_system_url or settings.api_url):
            refuse_if_stopped()
        fields = Settings.model_fields
        raise invalid_settings(f"{variable(name)} is not set. {fields[name].description}" for name in missing)
    if "key_pepper" in required:
        from runlane.workspaces.api_keys import check_pepper

        check_pepper(settings.key_pepper.get_secret_value())
    # An application's worker neither uses the keys nor installs their library.
    if settings.secret_key_texts and find_spec("cryptography"):
        from runlane.core.crypto import Keyring

        Keyring.from_passphrases(settings.secret_key_texts)
    if settings.outbound_allowed_networks:
        from runlane.clients.egress_policy import EgressPolicy

        EgressPolicy.from_settings(settings.outbound_allowed_networks)
    if "state_dir" in required:
        with suppress(OSError):
            create_ignored_folder(settings.state_dir)
        if not (settings.state_dir.is_dir() and os.access(settings.state_dir, os.W_OK)):
            problem = f"RUNLANE_STATE_DIR ({settings.state_dir}) is not usable. Choose a writable directory."
            raise invalid_settings([problem])


async def check_servers(settings: Settings, required: Collection[str]) -> None:
    """Connect to each server that a process needs, to check its settings.

    Raises:
        Invalid: A server rejected the settings.
    """
    others = {
        "temporal_address": _check_temporal,
        "redis_url": _check_redis,
        "s3_endpoint": _check_s3,
        "api_url": _check_api,
    }
    checks = {name: _check_database(settings, name) for name in required if name.startswith("database_")}
    checks |= {name: check(settings) for name, check in others.items() if name in required}
    results = dict(zip(checks, await asyncio.gather(*map(_unless_slow, checks.values())), strict=True))
    problems = [
        f"{variable(name)} is not {'usable' if getattr(settings, name) else 'set'}. {text}"
        for name, text in results.items()
        if text
    ]
    if problems:
        # The process aborts if a thread of the Temporal SDK is still active at interpreter shutdown.
        await asyncio.sleep(SDK_SHUTDOWN_DELAY_S)
        raise invalid_settings(problems)


async def require_own_servers(settings: Settings) -> None:
    """Raise `installation.foreign` if Temporal, Redis or S3 has the mark of another installation."""
    from runlane.db.connection import open_connection
    from runlane.db.errors import DRIVER_ERRORS
    from runlane.maintenance import marks

    with suppress(Unavailable, *DRIVER_ERRORS):  # The API also starts without a migrated database.
        async with asyncio.timeout(CHECK_TIMEOUT_S), open_connection(settings.database_system_url) as conn:
            own = await marks.find_installation_id(conn)
        await marks.require_own(marks.list_places(settings), own)


async def require_database(settings: Settings, name: str) -> None:
    """Check that the database URL in the setting `name` works now, without waiting for the server.

    Raises:
        Invalid: The URL is not set, or the server rejected it.
        CommandError: The server is unreachable, or the database is from before the baseline migration.
    """
    from runlane.db.errors import DRIVER_ERRORS

    check_values(settings, [name])
    try:
        problem = await _find_database_problem(settings, name)
    except DRIVER_ERRORS as error:
        message = (
            f"Cannot reach the server in {variable(name)} ({str(error) or type(error).__name__}). "
            "Check its host and port, and that PostgreSQL is running."
        )
        raise CommandError(message, ExitCode.UNREACHABLE) from error
    except Unavailable as error:
        raise CommandError(error.detail, ExitCode.REFUSED, cause=Cause(error.code)) from error
    if problem:
        raise invalid_settings([f"{variable(name)} is not usable. {problem}"])


async def _unless_slow(check: Awaitable[str | None]) -> str | None:
    with suppress(TimeoutError):
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await check
    return None


async def _check_database(settings: Settings, name: str) -> str | None:
    from runlane.db.connection import is_behind_pooler, open_connection
    from runlane.db.errors import DRIVER_ERRORS

    with suppress(*DRIVER_ERRORS):
        if getattr(settings, name):
            return await _find_database_problem(settings, name)
        async with open_connection(settings.session_database_url) as conn:
            return DIRECT_URL_REQUIRED if await is_behind_pooler(conn) else None
    return None


async def _find_database_problem(settings: Settings, name: str) -> str | None:
    import asyncpg

    from runlane.db.connection import open_connection
    from runlane.maintenance.db_health import find_role_problem

    try:
        async with open_connection(getattr(settings, name)) as conn:
            return await find_role_problem(conn, name)
    except ssl.SSLCertVerificationError as error:
        return f"The server's certificate is not trusted ({error.verify_message}). {_CA_REMEDY}"
    except (OSError, ValueError, asyncpg.PostgresError) as error:
        if not _is_database_rejection(error):
            raise
        return f"Connecting failed ({error}). Check the role, password, database and TLS parameters."


def _is_database_rejection(error: Exception) -> bool:
    import asyncpg

    kinds = (
        *(asyncpg.InvalidAuthorizationSpecificationError, asyncpg.InvalidCatalogNameError),
        *(asyncpg.SyntaxOrAccessError, asyncpg.InvalidParameterValueError, ValueError),
    )
    # PgBouncer uses one error code for everything, and TLS failures have none.
    texts = (
        "authentication failed",
        "no such ",
        "SSL required",
        "rejected SSL upgrade",
        "_ALERT_",
        "PEM lib",
    )
    return isinstance(error, kinds) or any(text in str(error) for text in texts)


async def _check_temporal(settings: Settings) -> str | None:
    from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
    from temporalio.service import RPCError, RPCStatusCode

    from runlane.clients import temporal

    namespace = settings.temporal_namespace
    for _ in range(TEMPORAL_ATTEMPTS):
        try:
            client = await temporal.connect(settings.temporal)
            await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace=namespace))
        except RuntimeError as error:
            problem = next((text for sign, text in _TEMPORAL_REJECTIONS.items() if sign in str(error)), None)
            if problem or not any(sign in str(error) for sign in _CONNECTION_CLOSED):
                return problem
        except RPCError as error:
            return {
                RPCStatusCode.NOT_FOUND: f"It has no namespace '{namespace}'. Create it with "
                "deploy/temporal-namespace.sh, or correct RUNLANE_TEMPORAL_NAMESPACE.",
                RPCStatusCode.UNAUTHENTICATED: _TEMPORAL_REJECTIONS["Unauthenticated"],
                RPCStatusCode.PERMISSION_DENIED: _TEMPORAL_REJECTIONS["PermissionDenied"],
            }.get(error.status)
        else:
            break
    return None


async def _check_redis(settings: Settings) -> str | None:
    from redis.exceptions import AuthenticationError, RedisError

    from runlane.bridge.bus import stream

    try:
        async with stream.open_client(settings.redis_url) as redis:
            await redis.ping()
    except (TypeError, ValueError) as error:
        return f"A parameter is invalid ({error}). Correct or remove it."
    except AuthenticationError:
        return "The server rejected the credentials. Check the user name and password in the URL."
    except (RedisError, OSError) as error:
        return _describe_certificate_error(error)
    return None


async def _check_s3(settings: Settings) -> str | None:
    from runlane.clients.storage import Storage, StorageRejected

    try:
        await Storage(settings.storage, timeout_s=CHECK_TIMEOUT_S).exists()
    except StorageRejected as error:
        return error.detail
    except Unavailable:
        pass
    return None


async def _check_api(settings: Settings) -> str | None:
    if not settings.api_url.startswith("https:"):
        return None
    import httpx2

    from runlane_sdk._transport.tls import ssl_context

    proxy = find_proxy(settings.api_url)
    try:
        async with httpx2.AsyncClient(
            proxy=proxy.url if proxy else None, trust_env=False, verify=ssl_context()
        ) as http:
            await http.get(f"{settings.api_url.rstrip('/')}/healthz")
    except httpx2.HTTPError as error:
        return _describe_certificate_error(error)
    return None


def _describe_certificate_error(error: Exception) -> str | None:
    is_untrusted = find_cause(error, ssl.SSLCertVerificationError)
    return f"The server's certificate is not trusted. {_CA_REMEDY}" if is_untrusted else None
