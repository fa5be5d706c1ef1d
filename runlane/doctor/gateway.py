from typing import Final

from grpc import StatusCode, aio, ssl_channel_credentials

from runlane.doctor.results import ANSWER_TIMEOUT_S, Check, Level
from runlane.settings import Settings

_TLS: Final = "https://"
_QUESTION: Final = "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo"
"""Temporal serves this method to anyone, whereas the gateway requires a token."""


async def check_gateway(settings: Settings) -> list[Check]:
    """Check that the workers' address leads to the gateway and not directly to Temporal."""
    address = settings.gateway_address
    code = await _answer_to_a_stranger(address)
    if code is StatusCode.UNAUTHENTICATED:
        return [Check("gateway", Level.OK, f"{address} requires authentication.")]
    if code is StatusCode.OK:
        detail = f"{address} gives scan workers unrestricted access to Temporal. Use the gateway's address."
        return [Check("gateway", Level.FAIL, detail)]
    detail = f"{address} returned {code.name}, so scan workers cannot get jobs. Run `runlane gateway`."
    return [Check("gateway", Level.WARN, detail)]


async def _answer_to_a_stranger(address: str) -> StatusCode:
    host = address.removeprefix(_TLS)
    is_tls = host != address
    channel = aio.secure_channel(host, ssl_channel_credentials()) if is_tls else aio.insecure_channel(host)
    async with channel:
        ask: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_QUESTION)
        try:
            await ask(b"", timeout=ANSWER_TIMEOUT_S)
        except aio.AioRpcError as error:
            return error.code()
        return StatusCode.OK
