"""An SMTP server (aiosmtpd) that keeps the messages it accepts."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from email import message_from_bytes, policy
from email.message import EmailMessage
from typing import Any

from aiosmtpd.smtp import SMTP, Envelope


@dataclass
class Mailbox:
    """Refuses a recipient such as `550@acme.test` with that reply code."""

    config: dict[str, object] = field(default_factory=dict)
    messages: list[EmailMessage] = field(default_factory=list)
    recipients: list[str] = field(default_factory=list)

    async def handle_RCPT(self, _: SMTP, __: object, envelope: Envelope, address: str, ___: object) -> str:  # noqa: N802
        if address[:3].isdigit():
            return f"{address[:3]} No such mailbox"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _: SMTP, __: object, envelope: Envelope) -> str:  # noqa: N802
        self.messages.append(message_from_bytes(envelope.original_content or b"", policy=policy.default))
        self.recipients += envelope.rcpt_tos
        return "250 Queued"


@asynccontextmanager
async def serve_smtp(tls: ssl.SSLContext | None = None, **options: Any) -> AsyncIterator[Mailbox]:
    """Yield a mailbox whose `config` is that of an unencrypted email integration."""
    mailbox, loop = Mailbox(), asyncio.get_running_loop()
    async with await loop.create_server(
        lambda: SMTP(mailbox, hostname="mail.test", loop=loop, **options), "127.0.0.1", 0, ssl=tls
    ) as server:
        mailbox.config = {
            "host": "localhost",
            "port": server.sockets[0].getsockname()[1],
            "security": "none",
            "sender": "runlane@acme.test",
            "recipients": "ana@acme.test",
        }
        yield mailbox
