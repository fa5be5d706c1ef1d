"""Sending of email through an SMTP server. Source: RFC 5321, RFC 3207 (STARTTLS), RFC 8314 (TLS)."""

import asyncio
import socket
import ssl
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime
from email.message import EmailMessage
from functools import cached_property
from http import HTTPStatus
from typing import Annotated, Final, Literal

import aiosmtplib
import httpcore2
from httpx2 import AsyncClient
from pydantic import AfterValidator, BeforeValidator, Field, StringConstraints

from runlane.alerts.integrations.model import EMAIL_ADDRESS
from runlane.alerts.integrations.transports.config import BaseTransport, TransportConfig
from runlane.alerts.integrations.transports.formatting import LINK_TEXT, defuse
from runlane.alerts.integrations.transports.http_requests import describe_error, redact_excerpt
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from runlane.clients.egress_policy import EgressPolicy, ForbiddenEndpoint, check_port
from runlane.clients.ssrf_guard import (
    CONNECT_TIMEOUT_S,
    GuardedBackend,
    SystemResolver,
    create_tls_context,
)
from runlane.core.errors import Invalid
from runlane.core.hosts import normalize_host

MAX_RECIPIENTS: Final = 20
_PORTS: Final = {"starttls": 587, "tls": 465, "none": 25}

Security = Literal["starttls", "tls", "none"]
_Address = Annotated[str, StringConstraints(pattern=EMAIL_ADDRESS, max_length=254)]
_Login = Annotated[str, StringConstraints(pattern=r"^[^\x00-\x1f]+$", max_length=1_024)]


def _check_port(port: int) -> int:
    if port not in _PORTS.values():
        try:
            check_port(port)
        except ForbiddenEndpoint:
            raise ValueError(f"Sending to port {port} is not allowed. Use 587, 465 or 25.") from None
    return port


def _split(value: object) -> object:
    return value.replace(",", " ").split() if isinstance(value, str) else value


class EmailConfig(TransportConfig):
    """The SMTP server and the addresses. `port` defaults to the standard one for `security`."""

    host: Annotated[str, AfterValidator(normalize_host)]
    port: Annotated[int, Field(le=65_535), AfterValidator(_check_port)] | None = None
    security: Security = "starttls"
    username: _Login | None = None
    sender: _Address
    recipients: Annotated[
        list[_Address], Field(min_length=1, max_length=MAX_RECIPIENTS), BeforeValidator(_split)
    ]


class EmailSecrets(TransportConfig):
    password: _Login | None = None


class EmailTransport(BaseTransport[EmailConfig, EmailSecrets]):
    config_model = EmailConfig
    secrets_model = EmailSecrets

    def __init__(self, policy: EgressPolicy, ca_file: str) -> None:
        super().__init__(policy)
        self._ca_file = ca_file
        self._resolve = SystemResolver()

    @cached_property
    def _tls_context(self) -> ssl.SSLContext:
        # The HTTP client's context offers HTTP through ALPN, which mail servers may refuse.
        return create_tls_context(self._ca_file, is_shared=False)

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        super().validate(config, secrets)
        if secrets is not None and bool(config.get("username")) != ("password" in secrets):
            detail = "Give both a user name and a password, or neither."
            raise Invalid(detail, code="integration.config", fields={"secrets.password": detail})

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        """Send one email. If only some recipients are refused, it is delivered, with an error naming them."""
        config, secrets = self.parse_settings(endpoint)
        sensitive = (secrets.password or "",)
        try:
            refused, reply = await self._submit(config, secrets, render(config, message, at))
        except aiosmtplib.SMTPRecipientsRefused as error:
            return _to_result(min(error.recipients, key=lambda each: each.code), sensitive)
        except aiosmtplib.SMTPResponseException as error:
            return _to_result(error, sensitive)
        except (aiosmtplib.SMTPException, httpcore2.ConnectError, OSError) as error:
            raise EndpointUnreachable(redact_excerpt(describe_error(error), sensitive)) from error
        problem = f"The mail server refused {', '.join(refused)}." if refused else None
        return SendResult(HTTPStatus.OK, excerpt=redact_excerpt(reply, sensitive), error=problem)

    async def _submit(
        self, config: EmailConfig, secrets: EmailSecrets, email: EmailMessage
    ) -> tuple[Mapping[str, object], str]:
        port = config.port or _PORTS[config.security]
        guard = GuardedBackend(self._policy, self._resolve, internal_only=config.security == "none")
        smtp = aiosmtplib.SMTP(
            hostname=config.host,
            local_hostname=config.sender.partition("@")[2],
            username=config.username,
            password=secrets.password,
            use_tls=config.security == "tls",
            start_tls=config.security == "starttls",
            tls_context=self._tls_context,
        )
        with closing(smtp):
            await smtp.connect(sock=await _connect(await guard.resolve_allowed(config.host, port), port))
            result = await smtp.send_message(email)
            with suppress(aiosmtplib.SMTPException):  # The server has accepted the message.
                await smtp.quit(timeout=1)
            return result


def render(config: EmailConfig, message: OutboundMessage, at: datetime) -> EmailMessage:
    """Build a plain-text email. Every attempt has the same Message-ID, so that mailboxes can deduplicate."""
    text, email = message.text, EmailMessage()
    email["Subject"] = defuse(text.title)
    email["From"] = f"Runlane <{config.sender}>"
    email["To"] = message.body.get("recipient") or ", ".join(config.recipients)
    email["Date"] = at
    email["Message-ID"] = f"<{message.event_id}@{config.sender.partition('@')[2]}>"
    email["Auto-Submitted"] = "auto-generated"  # Prevents out-of-office replies (RFC 3834).
    lines = [f"{label}: {value}" for label, value in ((LINK_TEXT, text.url), *text.facts)]
    email.set_content("\n\n".join((text.title, *lines)), cte="quoted-printable")
    return email


async def _connect(addresses: Sequence[str], port: int) -> socket.socket:
    """Connect to one of the checked addresses. The SMTP client would resolve the host name again."""
    for address in addresses:
        with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as sock:
            sock.setblocking(False)
            async with asyncio.timeout(CONNECT_TIMEOUT_S / len(addresses)):
                await asyncio.get_running_loop().sock_connect(sock, (address, port))
            return sock.dup()
    raise EndpointUnreachable(
        f"Could not connect to port {port} of the mail server. Check its host and port."
    )


def _to_result(error: aiosmtplib.SMTPResponseException, sensitive: tuple[str, ...]) -> SendResult:
    # Unlike in HTTP, 5xx replies are permanent and 4xx replies are transient.
    status = HTTPStatus.BAD_REQUEST if error.code >= 500 else HTTPStatus.SERVICE_UNAVAILABLE
    is_login = isinstance(error, aiosmtplib.SMTPAuthenticationError)
    problem = f"The mail server refused the {'password' if is_login else 'message'} (SMTP {error.code})."
    return SendResult(status, excerpt=redact_excerpt(error.message, sensitive), error=problem)
