"""Connections to Temporal, or to the gateway in front of it, with TLS, mutual TLS or an API key."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from temporalio.client import Client
from temporalio.converter import DataConverter
from temporalio.service import HttpConnectProxyConfig, TLSConfig

from runlane.core import tracing
from runlane.core.config import TemporalConfig
from runlane.core.proxies import Proxy
from runlane_sdk._transport.tls import root_certificates

if TYPE_CHECKING:
    from grpc import aio


async def connect(
    config: TemporalConfig,
    *,
    lazy: bool = False,
    data_converter: DataConverter = DataConverter.default,
    identity: str | None = None,
    rpc_metadata: Mapping[str, str] | None = None,
    proxy: Proxy | None = None,
) -> Client:
    """Create a Temporal client.

    With `lazy`, the client does not connect until its first call. A lazy client cannot be used for a Temporal
    worker.

    Raises:
        RuntimeError: The server is unreachable, or it rejected the handshake or the API key.
    """
    tls = config.uses_tls and TLSConfig(
        server_root_ca_cert=root_certificates(),
        domain=config.server_name or None,
        client_cert=_read(config.cert_file),
        client_private_key=_read(config.key_file),
    )
    return await Client.connect(
        config.target,
        namespace=config.namespace,
        api_key=config.api_key or None,
        tls=tls,
        lazy=lazy,
        data_converter=data_converter,
        interceptors=tracing.temporal_interceptors(),
        identity=identity,
        rpc_metadata=rpc_metadata or {},
        http_connect_proxy_config=HttpConnectProxyConfig(proxy.address, proxy.credentials) if proxy else None,
    )


def open_channel(config: TemporalConfig, options: Sequence[tuple[str, int | str]] = ()) -> aio.Channel:
    """Create a gRPC channel for calling Temporal without its SDK.

    Each call on the channel must send the headers that `call_metadata` returns.
    """
    from grpc import aio, ssl_channel_credentials  # Most processes do not need this large library.

    options = [*options, ("grpc.enable_http_proxy", 0)]  # Like the SDK, ignore proxies in the environment.
    if not config.uses_tls:
        return aio.insecure_channel(config.target, options)
    credentials = ssl_channel_credentials(
        root_certificates(), _read(config.key_file), _read(config.cert_file)
    )
    if config.server_name:
        options = [*options, ("grpc.ssl_target_name_override", config.server_name)]
    return aio.secure_channel(config.target, credentials, options)


def call_metadata(config: TemporalConfig) -> tuple[tuple[str, str], ...]:
    """Return the gRPC headers that authenticate and route a call to Temporal, as its SDK would send them."""
    authorization = [("authorization", f"Bearer {config.api_key}")] if config.api_key else []
    return (("temporal-namespace", config.namespace), *authorization)


def _read(path: str) -> bytes | None:
    return Path(path).read_bytes() if path else None
