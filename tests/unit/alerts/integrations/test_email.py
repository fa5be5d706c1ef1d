"""Email against an SMTP server: encryption, authentication, refusals, injection and the egress policy."""

import ssl
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from aiosmtpd.smtp import AuthResult

from runlane.alerts.integrations.model import IntegrationKind, classify_status
from runlane.alerts.integrations.transports.smtp import EmailTransport
from runlane.alerts.integrations.transports.transport import (
    Endpoint,
    EndpointUnreachable,
    OutboundMessage,
    SendResult,
)
from runlane.alerts.messages.model import Message
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy
from runlane.core.errors import Invalid
from tests.support.bus.receivers import LOOPBACK, sender
from tests.support.servers.certificates import nginx_certificate
from tests.support.servers.smtp import Mailbox, serve_smtp

Certificate = tuple[ssl.SSLContext, str]


@pytest.fixture
def certificate(tmp_path: Path) -> Certificate:
    nginx_certificate(tmp_path, "localhost", self_signed=True)
    [path] = tmp_path.glob("*.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context, str(path)


async def send(
    mailbox: Mailbox,
    title: str = "Größe",
    ca_file: str = "",
    policy: EgressPolicy = LOOPBACK,
    **config: object,
) -> SendResult:
    endpoint = Endpoint(IntegrationKind.EMAIL, mailbox.config | config, {"password": "open sesame"})
    message = OutboundMessage(uuid4(), "vulnerability.detected", {}, text=Message(title))
    async with sender() as (client, _):
        return await EmailTransport(policy, ca_file).send(client, endpoint, message, datetime.now(UTC))


@pytest.mark.parametrize("security", ["starttls", "tls"])
async def test_email_needs_the_right_login_and_a_trusted_certificate(
    certificate: Certificate, security: str
) -> None:
    context, ca_file = certificate
    async with serve_smtp(
        context if security == "tls" else None,
        tls_context=None if security == "tls" else context,
        auth_require_tls=security == "starttls",
        authenticator=lambda *args: AuthResult(success=args[-1] == (b"ana", b"open sesame"), handled=False),
    ) as mailbox:
        sent = await send(mailbox, ca_file=ca_file, security=security, username="ana")
        refused = await send(mailbox, ca_file=ca_file, security=security, username="eve")
        with pytest.raises(EndpointUnreachable, match="not trusted"):
            await send(mailbox, security=security)
        with pytest.raises(EndpointUnreachable, match="not trusted"):
            await send(mailbox, ca_file=ca_file, security=security, host="127.0.0.1")

    assert (sent.status, sent.excerpt) == (200, "Queued")
    assert refused.error == "The mail server refused the password (SMTP 535)."
    assert [email["Subject"] for email in mailbox.messages] == ["Größe"]


async def test_server_without_starttls_gets_nothing() -> None:
    async with serve_smtp() as mailbox:
        with pytest.raises(EndpointUnreachable, match="STARTTLS"):
            await send(mailbox, security="starttls")

    assert not mailbox.messages


@pytest.mark.parametrize(
    ("recipients", "outcome", "error"),
    [
        ("550@acme.test", "refused", "SMTP 550"),
        ("550@acme.test, 451@acme.test", "transient_failure", "SMTP 451"),
        ("550@acme.test, ana@acme.test", "accepted", "refused 550@acme.test"),
    ],
)
async def test_refused_recipients_are_reported(recipients: str, outcome: str, error: str) -> None:
    async with serve_smtp() as mailbox:
        result = await send(mailbox, recipients=recipients)

    assert classify_status(result.status) == outcome
    assert error in str(result.error)


async def test_encoded_line_break_in_a_title_adds_no_header() -> None:
    title = "=?utf-8?q?a=0D=0ACc:_eve?="
    async with serve_smtp() as mailbox:
        await send(mailbox, title)

    [email] = mailbox.messages
    assert (email["Subject"].replace("\u200b", ""), email["Cc"]) == (title, None)
    assert mailbox.recipients == ["ana@acme.test"]


@pytest.mark.core
@pytest.mark.parametrize(("host", "security"), [("localhost", "starttls"), ("127.0.0.1", "none")])
async def test_private_server_must_be_allowed(host: str, security: str) -> None:
    async with serve_smtp() as mailbox:
        with pytest.raises(DeliveryRejected, match="RUNLANE_OUTBOUND_ALLOWED_NETWORKS"):
            await send(mailbox, policy=EgressPolicy(), host=host, security=security)


def test_validation_reports_all_errors() -> None:
    config = {"host": "a b", "port": 6379, "sender": "a@b.test\r\nCc: c@d.test", "recipients": []}

    with pytest.raises(Invalid) as refused:
        EmailTransport(LOOPBACK, "").validate(config, {})

    assert refused.value.fields.keys() == {f"config.{name}" for name in config}
