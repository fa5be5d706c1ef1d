"""Classification of errors that carry the status codes of protocols other than HTTP."""

import ftplib
import smtplib
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import dns.resolver
import grpc
import pytest
import redis
from temporalio.service import RPCError, RPCStatusCode
from websockets.exceptions import ConnectionClosedError
from websockets.frames import Close

from runlane_sdk._transport.failures import classify

METHOD = "/test.Service/Abort"
NO_PROXY = [("grpc.enable_http_proxy", 0)]


@pytest.fixture
def closed_address() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture(scope="module")
def server_address() -> Iterator[str]:
    """Run a gRPC server that answers with the status and the details in the request."""

    def abort(request: bytes, context: grpc.ServicerContext) -> None:
        status, details = request.decode().split(" ", 1)
        context.abort(grpc.StatusCode[status], details)

    handler = grpc.method_handlers_generic_handler(
        "test.Service", {"Abort": grpc.unary_unary_rpc_method_handler(abort)}
    )
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


def call(address: str, request: str = "") -> BaseException:
    with grpc.insecure_channel(address, NO_PROXY) as channel, pytest.raises(grpc.RpcError) as raised:
        channel.unary_unary(METHOD, str.encode)(request)
    return raised.value


def test_grpc_call_to_a_closed_port_is_retried(closed_address: str) -> None:
    assert classify(call(closed_address)).is_transient


async def test_async_grpc_call_to_a_closed_port_is_retried(closed_address: str) -> None:
    async with grpc.aio.insecure_channel(closed_address, NO_PROXY) as channel:
        with pytest.raises(grpc.RpcError) as raised:
            await channel.unary_unary(METHOD, str.encode)("")

    assert classify(raised.value).is_transient


@pytest.mark.parametrize(
    "status", ["UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL"]
)
def test_transient_grpc_status_overrides_the_message(server_address: str, status: str) -> None:
    assert classify(call(server_address, f"{status} invalid state")).is_transient


@pytest.mark.parametrize("status", ["INVALID_ARGUMENT", "NOT_FOUND", "PERMISSION_DENIED", "UNIMPLEMENTED"])
def test_permanent_grpc_status_overrides_the_message(server_address: str, status: str) -> None:
    assert not classify(call(server_address, f"{status} no such rate limit")).is_transient


def stand_in(module: str, name: str, *args: object, **attributes: object) -> object:
    """Imitate an exception of a library that is not a dependency."""
    return type(name, (Exception,), {"__module__": module, **attributes})(*args)


def aws_error(status: int, code: str) -> object:
    response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return stand_in("botocore.exceptions", "ClientError", response=response)


@pytest.mark.parametrize(
    ("transient", "permanent"),
    [
        (RPCError("no", RPCStatusCode.UNAVAILABLE, b""), RPCError("no", RPCStatusCode.NOT_FOUND, b"")),
        (smtplib.SMTPDataError(451, b"no"), smtplib.SMTPDataError(554, b"no")),
        (
            smtplib.SMTPRecipientsRefused({"a": (450, b"no")}),
            smtplib.SMTPRecipientsRefused({"a": (550, b"no")}),
        ),
        (ftplib.error_temp("421 no"), ftplib.error_perm("550 no")),  # noqa: S321  # No connection.
        (ConnectionClosedError(Close(1013, ""), None), ConnectionClosedError(Close(1008, ""), None)),
        (ConnectionClosedError(None, None), ConnectionClosedError(Close(1003, ""), None)),
        (subprocess.CalledProcessError(75, "sendmail"), subprocess.CalledProcessError(1, "sendmail")),
        (dns.resolver.NoNameservers(), dns.resolver.NXDOMAIN()),  # type: ignore[no-untyped-call]
        (redis.ReadOnlyError("no"), redis.ResponseError("no")),
        (aws_error(400, "ThrottlingException"), aws_error(400, "MissingParameter")),
        (aws_error(503, "SlowDown"), aws_error(404, "NoSuchKey")),
        (stand_in("pymysql.err", "Error", 1213, "no"), stand_in("pymysql.err", "Error", 1062, "no")),
    ],
    ids=lambda error: type(error).__name__,
)
def test_status_code_decides_whether_an_error_is_retried(transient: Exception, permanent: Exception) -> None:
    assert classify(transient).is_transient
    assert not classify(permanent).is_transient
