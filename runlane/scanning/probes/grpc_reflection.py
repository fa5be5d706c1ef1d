"""Asks a gRPC server for the names of its services, without a login. No other method is ever called.

Source: gRPC's "gRPC over HTTP2" and "Server Reflection Protocol".
"""

import asyncio
import re
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import h2.config
import h2.connection
import h2.events
import h2.exceptions
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from runlane.core.hosts import format_endpoint
from runlane.scanning.probes import exchanges
from runlane.scanning.probes.exchanges import Channel, Rejected, TcpService, UnexpectedReply
from runlane.scanning.probes.network_checks import CheckResults
from runlane.scanning.probes.proofs import join_command
from runlane.scanning.probes.responses import USER_AGENT
from runlane.scanning.tools.checks.model import Proof, format_evidence

CHECK_ID: Final = "grpc-no-auth"

_PATHS: Final = tuple(
    f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo" for version in ("v1", "v1alpha")
)
_LIST_SERVICES: Final = b"\0\0\0\0\3\x3a\1*"
"""An uncompressed message of three bytes, which sets the field `list_services`."""
_LIST_RESPONSE_FIELD: Final = 6
_PERMISSION_DENIED, _UNIMPLEMENTED, _UNAUTHENTICATED = b"7", b"12", b"16"
_ASKS_FOR_LOGIN: Final = re.compile(rb"(?i)auth(?:entic|oriz)|credential|token|api.{0,3}key")
"""Some servers refuse a call with the status of an unknown error, so only the message tells."""
_SERVICE_NAME: Final = re.compile(rb"[\w.]{1,200}")
_STANDARD_SERVICES: Final = (b"grpc.reflection.", b"grpc.health.")
_MAX_RESPONSE_BYTES: Final = 60_000
"""Less than HTTP/2's initial window, so that no update is needed."""


@dataclass(slots=True)
class _Response:
    headers: dict[bytes, bytes] = field(default_factory=dict)
    """With the trailers."""
    data: bytes = b""

    @property
    def message(self) -> bytes | None:
        """The first message, once all of it has arrived."""
        end = 5 + int.from_bytes(self.data[1:5])
        is_grpc = self.headers.get(b"content-type", b"").startswith(b"application/grpc")
        return self.data[5:end] if is_grpc and len(self.data) >= end else None

    @property
    def is_denial(self) -> bool:
        return (
            self.headers.get(b"grpc-status") in (_PERMISSION_DENIED, _UNAUTHENTICATED)
            or self.headers.get(b":status") == b"401"
            or _ASKS_FOR_LOGIN.search(self.headers.get(b"grpc-message", b"")) is not None
        )


async def check_grpc(service: TcpService) -> CheckResults:
    """Report a server that lists services of its own. One that asks for a login or a certificate passes.

    Raises:
        Rejected: The server has no reflection, so its methods may or may not be open.
        OSError: The server does not speak gRPC, or gave no usable answer.
    """
    try:
        async with service.connect(alpn="h2") as channel:
            path, response = await _ask(service, channel)
    except ssl.SSLError as error:
        if "CERTIFICATE_REQUIRED" not in str(error):
            raise
        return {CHECK_ID: None}
    except h2.exceptions.H2Error as error:
        raise UnexpectedReply("The service does not speak HTTP/2.") from error
    if response.message is None:
        if response.is_denial:
            return {CHECK_ID: None}
        raise Rejected("The service does not describe itself.")
    names = b", ".join(
        name for name in list_services(response.message) if not name.startswith(_STANDARD_SERVICES)
    )
    if not names:
        return {CHECK_ID: None}
    service.proofs[CHECK_ID] = _prove(service, path, names.decode())
    return {
        CHECK_ID: format_evidence("Reflection listed these services without a login", {"evidence": names})
    }


def list_services(message: bytes) -> list[bytes]:
    """Return the sorted names in a `ServerReflectionResponse`. Raises `UnexpectedReply` if it has no list."""
    with suppress(DecodeError):
        for listing in _read_field(message, _LIST_RESPONSE_FIELD):
            names = (name for service in _read_field(listing, 1) for name in _read_field(service, 1))
            return sorted(filter(_SERVICE_NAME.fullmatch, names))
    raise UnexpectedReply("The response to the reflection request has no list of services.")


def _read_field(message: bytes, number: int) -> list[bytes]:
    unknown = UnknownFieldSet(Empty.FromString(message))
    fields = (unknown[index] for index in range(len(unknown)))
    return [each.data for each in fields if each.field_number == number and isinstance(each.data, bytes)]


async def _ask(service: TcpService, channel: Channel) -> tuple[str, _Response]:
    """Send the request in each version of the protocol, until the server knows one."""
    session = channel.writer.get_extra_info("ssl_object")
    if session and session.selected_alpn_protocol() != "h2":
        raise UnexpectedReply("The service does not offer HTTP/2.")
    connection = h2.connection.H2Connection(h2.config.H2Configuration(validate_inbound_headers=False))
    connection.initiate_connection()
    await channel.send(connection.data_to_send())
    # An HTTP/1 server gets no more than the preface, for which it may wait in silence.
    async with asyncio.timeout(exchanges.REPLY_TIMEOUT_S):
        greeting = await channel.reader.read(exchanges.MAX_REPLY_BYTES)
    if greeting[3:4] != b"\4":  # SETTINGS
        raise UnexpectedReply("The service does not speak HTTP/2.")
    connection.receive_data(greeting)
    for path in _PATHS:
        stream_id = connection.get_next_available_stream_id()
        headers = {
            ":method": "POST",
            ":scheme": "https" if service.uses_tls else "http",
            ":path": path,
            ":authority": format_endpoint(service.host, service.port),
            "content-type": "application/grpc",
            "te": "trailers",
            "user-agent": USER_AGENT,
        }
        connection.send_headers(stream_id, list(headers.items()))
        connection.send_data(stream_id, _LIST_SERVICES, end_stream=True)
        await channel.send(connection.data_to_send())
        async with asyncio.timeout(service.timeout_s):
            response = await _receive(channel, connection, stream_id)
        if response.headers.get(b"grpc-status") != _UNIMPLEMENTED:
            break
    return path, response


async def _receive(channel: Channel, connection: h2.connection.H2Connection, stream_id: int) -> _Response:
    response, received_bytes = _Response(), 0
    while received_bytes < _MAX_RESPONSE_BYTES and (data := await channel.reader.read(_MAX_RESPONSE_BYTES)):
        received_bytes += len(data)
        for event in connection.receive_data(data):
            if getattr(event, "stream_id", None) != stream_id:
                continue
            if isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                response.headers.update(event.headers)
            elif isinstance(event, h2.events.DataReceived):
                response.data += event.data
            elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                return response
        if response.message is not None:
            return response
    raise UnexpectedReply("The response to the reflection request is incomplete or too large.")


def _prove(service: TcpService, path: str, names: str) -> Proof:
    url = f"{'https' if service.uses_tls else 'http'}://{format_endpoint(service.host, service.port)}{path}"
    command = join_command(
        *("curl", "-sSk", "-m", 15, "--noproxy", "*", "--connect-to", f"::{service.endpoint}"),
        "--http2" if service.uses_tls else "--http2-prior-knowledge",
        *("-H", "content-type: application/grpc", "-H", "te: trailers", "--data-binary", "@-", url),
    )
    return Proof(
        f"> POST {path} (list_services)\n< {names}", rf"printf '\0\0\0\0\3\72\1*' | {command} | cat -v"
    )
