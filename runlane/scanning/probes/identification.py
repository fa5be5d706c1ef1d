"""Identification of the protocol and product behind an open TCP port.

A service that sends no greeting gets the opening message of its port's protocol, a TLS handshake and an HTTP
request. If it rejects one of them, it gets the opening message of each known protocol, one per connection,
until it replies in kind. A service that swallows them may be a printer or a serial line, so only an intrusive
scan continues. None of the messages carries a password or a command that changes data.
"""

import asyncio
import re
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final

from runlane.scanning.probes.banners import decode_banner, describe_software, identify, read_banner
from runlane.scanning.probes.binary import be16, be32, dcerpc_message, le16, le32, pack, u8
from runlane.scanning.probes.handshakes import HANDSHAKE_TIMEOUT_S, Handshake, TlsClient
from runlane.scanning.probes.tls import describe_session
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS, may_send_to

REPLY_TIMEOUT_S: Final = 3.0
STAGGER_S: Final = 0.25
"""How long an unanswered request delays the next one. Many servers wait silently after a foreign request."""

TLS_PATIENCE_S: Final = 0.5
"""How long silence during or after a TLS handshake delays the HTTP request."""

QUEUED_REPLY_TIMEOUT_S: Final = HANDSHAKE_TIMEOUT_S - TLS_PATIENCE_S + 1.0
"""The timeout of a request that is sent during an ignored handshake, which it outlasts by a second."""

LATE_GREETING_S: Final = 12.0
"""The wait on `_GREETING_PORTS`, whose servers often look up the client's name or pause to deter spam."""

_GREETING_PORTS: Final = frozenset({21, 22, 23, 25, 110, 143, 587, 3306})
_MAX_REPLY_BYTES: Final = 4_096


@dataclass(frozen=True, slots=True)
class ServiceProbe:
    """A protocol's opening request and a pattern for the reply's start. It is tried first on `ports`."""

    service: str
    ports: tuple[int, ...]
    request: bytes
    reply: bytes
    alpn: str | None = None
    """The protocol's name in a TLS handshake, if its servers insist on one."""


def _framed(body: bytes, length_bytes: int) -> bytes:
    return len(body).to_bytes(length_bytes) + body


def _rpc_null_call(program: int, version: int) -> bytes:
    return pack(
        last_fragment_length=be32(0x80000000 | 40), id=b"scan", call=be32(0), rpc_version=be32(2),
        program=be32(program), version=be32(version), procedure=be32(0), credentials=bytes(16),
    )  # fmt: skip


_MONGODB_BUILD_INFO: Final = pack(
    length=le32(56), id=b"scan", response_to=le32(0), op_msg=le32(2013), flags=le32(0), section_kind=u8(0),
    document_length=le32(35), document=b"\x10buildInfo\0\1\0\0\0\2$db\0\6\0\0\0admin\0\0",
)  # fmt: skip
_MONGODB_IS_MASTER: Final = pack(
    length=le32(58), id=b"scan", response_to=le32(0), op_query=le32(2004), flags=le32(0),
    collection=b"admin.$cmd\0", skip=le32(0), limit=le32(1), document_length=le32(19),
    document=b"\x10isMaster\0\1\0\0\0\0",
)  # fmt: skip
_SMB_NEGOTIATE: Final = pack(
    protocol=b"\xffSMB", negotiate=u8(0x72), status=le32(0), flags=u8(0x18), flags2=le16(0xC801),
    signature_and_ids=bytes(20), word_count=u8(0), byte_count=le16(34),
    dialects=b"\2NT LM 0.12\0\2SMB 2.002\0\2SMB 2.???\0",
)  # fmt: skip
_DNS_VERSION: Final = pack(
    id=b"id", flags=be16(0), question_count=be16(1), record_counts=bytes(6), name=b"\7version\4bind\0",
    type_txt=be16(16), class_chaos=be16(3),
)  # fmt: skip
_TDS_PRELOGIN: Final = pack(
    prelogin=u8(0x12), is_last=u8(1), length=be16(26), ids=bytes(4),
    version_option=u8(0), version_offset=be16(11), version_length=be16(6),
    encryption_option=u8(1), encryption_offset=be16(17), encryption_length=be16(1),
    end_of_options=u8(0xFF), version=bytes(6), encryption=u8(0),
)  # fmt: skip
_TNS_PING: Final = pack(
    length=be16(87), checksum=be16(0), connect=u8(1), flags_and_checksum=bytes(3), version=be16(314),
    min_version=be16(300), options=be16(0), session_unit=be16(2_048), transport_unit=be16(32_767),
    characteristics=be16(0x7F08), turnaround=be16(0), byte_order_mark=be16(1), data_length=be16(29),
    data_offset=be16(58), unused=bytes(30), data=b"(CONNECT_DATA=(COMMAND=ping))",
)  # fmt: skip
_RDP_CONNECT: Final = pack(
    tpkt_version=u8(3), reserved=u8(0), length=be16(19), x224_length=u8(14), connect=u8(0xE0),
    references_and_class=bytes(5), negotiate=u8(1), flags=u8(0), request_length=le16(8), tls_or_nla=le32(3),
)  # fmt: skip
_DCERPC_BIND: Final = dcerpc_message(
    kind=11, body=pack(max_send=le16(4_280), max_receive=le16(4_280), group=le32(0), context_count=le32(0))
)
_POSTGRESQL_TLS: Final = pack(length=be32(8), ssl_request=be32(80877103))
_X11_SETUP: Final = pack(byte_order=b"l", unused=u8(0), version=le16(11), minor_version_and_auth=bytes(8))
_BOLT_HELLO: Final = pack(magic=be32(0x6060B017), versions=b"".join(map(be32, (0x40405, 0x40404, 3, 1))))
_XMPP_STREAM: Final = (
    b"<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' version='1.0'>"
)
_SIP_OPTIONS: Final = (
    b"OPTIONS sip:runlane.invalid SIP/2.0\r\nVia: SIP/2.0/TCP runlane.invalid;branch=z9hG4bK1\r\n"
    b"From: <sip:runlane.invalid>;tag=1\r\nTo: <sip:runlane.invalid>\r\nCall-ID: 1\r\nCSeq: 1 OPTIONS\r\n"
    b"Max-Forwards: 0\r\nContent-Length: 0\r\n\r\n"
)

# Redis logs a Host header as an attack. The excepted replies come from servers that only explain the mistake.
_HTTP: Final = ServiceProbe(
    "http",
    (),
    b"OPTIONS * HTTP/1.0\r\n\r\n",
    rb"HTTP/1\.[01] \d{3}(?!.*(?:MongoDB over HTTP|is for clickhouse-client|is not an HTTP Proxy))",
)
_PLAIN_HTTP: Final = replace(_HTTP, reply=_HTTP.reply + rb"(?!.*(?:HTTPS|SSL|TLS|(?i:location: https)))")
"""Does not match a slow TLS server's complaint about a plain request."""
_HTTP2: Final = ServiceProbe(
    "http2", (), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0", rb"\0\0.\x04\0{5}", alpn="h2"
)

PROBES: Final = (
    ServiceProbe(
        "redis",
        (6379, 26379),
        b"INFO server\r\n",
        rb"\$\d+\r\n# Server|-NOAUTH |-NOPERM |-ERR unknown command ['`]",
    ),
    ServiceProbe("postgresql", (5432, 5433, 6432), _POSTGRESQL_TLS, rb"[SN]\Z|E\0\0..SFATAL"),
    ServiceProbe("mongodb", (27017, 27018, 27019), _MONGODB_BUILD_INFO, rb".{8}scan\xdd\x07\0\0"),
    ServiceProbe("memcached", (11211,), b"version\r\n", rb"VERSION \d|CLIENT_ERROR "),
    ServiceProbe("microsoft-ds", (139, 445), _framed(_SMB_NEGOTIATE, 4), rb"\0...[\xfe\xff]SMB|\x83\0\0\x01"),
    ServiceProbe("ms-wbt-server", (3389,), _RDP_CONNECT, rb"\x03\0\0..\xd0"),
    ServiceProbe("domain", (53,), _framed(_DNS_VERSION, 2), rb"..id[\x80-\x87].\0[\0\x01]"),
    ServiceProbe(
        "ldap", (389, 3268), b"\x30\x0c\2\1\1\x60\7\2\1\3\4\0\x80\0", rb"\x30.{1,5}\x02\x01\x01\x61"
    ),
    ServiceProbe("mqtt", (1883,), b"\x10\x0c\0\4MQTT\4\2\0\x0a\0\0", rb"\x20\x02\0[\0-\x05]"),
    ServiceProbe("amqp", (5672,), b"AMQP\0\0\x09\1", rb"\x01\0\0.{4}\0\x0a\0\x0a|AMQP[\0-\x03]"),
    ServiceProbe("ms-sql-s", (1433,), _TDS_PRELOGIN, rb"\x04\x01\0.{5}\0\0.\0\x06"),
    ServiceProbe("kafka", (9092,), _framed(b"\0\x12\0\0scan\0\0", 4), rb"\0\0..scan\0[\0\x23]\0\0"),
    ServiceProbe("zookeeper", (2181,), b"srvr", rb"Zookeeper version|This ZooKeeper|srvr is not executed"),
    ServiceProbe("cassandra", (9042,), b"\4\0\0\0\5\0\0\0\0", rb"[\x83-\x85].\0\0[\0\x06]\0\0"),
    ServiceProbe("socks5", (1080, 9050), b"\5\2\0\2", rb"\x05[\0\x02\xff]\Z"),
    ServiceProbe("oracle-tns", (1521,), _TNS_PING, rb"\0.\0\0(?:[\x02\x04].*\(DESCRIPTION=|\x0b.\0\0\Z)"),
    ServiceProbe("nfs", (2049,), _rpc_null_call(100_003, 3), rb"\x80\0\0.scan\0\0\0\x01\0{15}[\0\x02]"),
    ServiceProbe("rpcbind", (111,), _rpc_null_call(100_000, 2), rb"\x80\0\0.scan\0\0\0\x01\0{15}[\0\x02]"),
    ServiceProbe("msrpc", (135,), _DCERPC_BIND, rb"\x05\0[\x0c\x0d].\x10\0\0\0"),
    ServiceProbe("x11", (6000, 6001), _X11_SETUP, rb"[\0\x01].\x0b\0\0\0"),
    ServiceProbe("ajp13", (8009,), b"\x12\x34\0\1\x0a", rb"AB\0\x01\x09"),
    ServiceProbe("java-rmi", (1099,), b"JRMI\0\2K", rb"N\0.[\w.:]+\0\0"),
    ServiceProbe("epmd", (4369,), b"\0\1n", rb"\0\0(?:\x11\x11|..name \S+ at port)"),
    ServiceProbe("bolt", (7687,), _BOLT_HELLO, rb"\0\0[\0-\x04][\x01-\x05]\Z"),
    ServiceProbe("beanstalkd", (11300,), b"list-tube-used\r\n", rb"USING default\r\n"),
    ServiceProbe("gearman", (4730,), b"\0REQ\0\0\0\x10" + _framed(b"scan", 4), rb"\0RES"),
    ServiceProbe(
        "stomp", (61613,), b"CONNECT\naccept-version:1.2\nhost:/\n\n\0", rb"(?:CONNECTED|ERROR)\n[\w-]+:"
    ),
    ServiceProbe("xmpp", (5222, 5269), _XMPP_STREAM, rb"(?:<\?xml[^>]*>\s*)?<stream:"),
    ServiceProbe("irc", (6667,), b"LUSERS\r\n", rb":\S+ (?:451|NOTICE) "),
    ServiceProbe("rtsp", (554, 8554), b"OPTIONS * RTSP/1.0\r\nCSeq: 1\r\n\r\n", rb"RTSP/1\.0 \d{3}"),
    ServiceProbe("sip", (5060,), _SIP_OPTIONS, rb"SIP/2\.0 \d{3}"),
    ServiceProbe("clickhouse", (), b"GET * HTTP/1.0\r\n\r\n", rb"HTTP/1\.0 400 .*is for clickhouse-client"),
    ServiceProbe("mongodb", (), _MONGODB_IS_MASTER, rb".{8}scan\x01\0\0\0"),  # before version 3.6
    ServiceProbe("memcached", (), b"\x80\x0b" + bytes(22), rb"\x81\x0b\0\0"),  # with SASL
    ServiceProbe("socks4", (), b"\4" + bytes(8), rb"\0[\x5b-\x5d].{6}\Z"),  # an undefined command
    # The server repeats the handshake. The Version command after it tells the server from an echo service.
    ServiceProbe("jdwp", (5005,), b"JDWP-Handshake\0\0\0\x0bscan\0\1\1", rb"JDWP-Handshake"),
    _HTTP2,
    # CouchDB and Icecast ignore `OPTIONS *`.
    replace(_PLAIN_HTTP, ports=(5984, 8000), request=b"GET /robots.txt HTTP/1.0\r\n\r\n"),
)
"""The most common protocols come first."""

_PRODUCTS: Final = (
    ("redis", rb"valkey_version:([\d.]+)", "Valkey", "lfprojects:valkey"),
    ("redis", rb"redis_version:([\d.]+)", "Redis", "redis:redis"),
    ("postgresql", rb"", "PostgreSQL", "postgresql:postgresql"),
    ("mongodb", rb"\A(?:.*?\x02version\0.{4}([\d.]+))?", "MongoDB", "mongodb:mongodb"),
    ("memcached", rb"\A(?:(?:VERSION |\x81.{23})([\d.]+))?", "Memcached", "memcached:memcached"),
    ("domain", rb"NSD ([\d.]+)", "NSD", "nlnetlabs:nsd"),
    ("domain", rb"unbound ([\d.]+)", "Unbound", "nlnetlabs:unbound"),
    ("domain", rb"dnsmasq-([\d.]+)", "dnsmasq", "thekelleys:dnsmasq"),
    ("domain", rb"\0..(9\.\d+\.\d+)", "BIND", "isc:bind"),
    ("amqp", rb"RabbitMQ\x07versionS.{4}([\d.]+)", "RabbitMQ", "vmware:rabbitmq"),
    ("zookeeper", rb"\A(?:Zookeeper version: ([\d.]+))?", "ZooKeeper", "apache:zookeeper"),
    ("clickhouse", rb"", "ClickHouse", "clickhouse:clickhouse"),
)
"""The service, a pattern that may capture the version in its reply, the product and CPE `vendor:product`."""


class ServiceIdentifier:
    """The identification of one port, to which `connect` opens connections. `host` is the name for TLS.

    `fields` holds the port record's fields that are known so far, even if `run` is cancelled.
    """

    def __init__(self, connect: Callable[[], Awaitable[socket.socket]], host: str, port: int) -> None:
        self.fields: dict[str, object] = {"banner": None, "tls": None, "certificate": None}
        self.has_replied = False
        self.is_withheld = False
        """Whether requests that might have identified the service were left out as not harmless."""
        self._has_hung_up = False
        self._connect = connect
        self._host = host
        self._port = port

    async def run(self, *, is_brief: bool = False, is_intrusive: bool = False) -> None:
        """Identify the service. With `is_brief`, give up on a port that ignores both TLS and HTTP."""
        with suppress(OSError):
            if self._port in LISTEN_ONLY_PORTS and not is_intrusive:
                with await self._connect() as sock:
                    await self._read_greeting(sock, None)
                self.is_withheld = not may_send_to(self._port, str(self.fields.get("service")))
                return
            if await self._try([probe for probe in PROBES if self._port in probe.ports]):
                return
            may_greet_late = self._port in _GREETING_PORTS and not is_brief
            if await self._listen(LATE_GREETING_S if may_greet_late else None):
                return
            # A port that ignored the handshake has had its HTTP request.
            if (self.has_replied or self.fields["tls"] is not None) and await self._try([_HTTP]):
                return
            if self.fields["tls"] and await self._try([_HTTP2]):
                return
            has_rejected = self._has_hung_up or self.fields["tls"] is False
            if self.has_replied or (not is_brief and (has_rejected or is_intrusive)):
                await self._try(PROBES)
            else:
                self.is_withheld = not is_brief

    async def _read_greeting(self, sock: socket.socket, timeout_s: float | None) -> bool:
        if banner := await read_banner(sock, timeout_s):
            self.has_replied = True
            self.fields |= {"banner": banner, "tls": False, **identify(banner)}
        return bool(banner)

    async def _listen(self, timeout_s: float | None) -> bool:
        """Wait for a greeting, in plain text and then inside TLS. Return whether requests are pointless."""
        with await self._connect() as sock:
            if await self._read_greeting(sock, timeout_s):
                return True
            client = TlsClient(sock, self._host)
            if (handshake := await self._handshake(client, sock)) is None:
                return True
            self.has_replied |= bool(client.received)
            certificate = handshake.session and describe_session(handshake.session, datetime.now(UTC))
            self.fields |= {"tls": handshake.is_tls, "certificate": certificate}
            if not handshake.is_established:
                # A slow server may have greeted only now, and most web servers reject TLS in plain HTTP.
                return bool(handshake.is_tls) or self._match(_HTTP, client.received)
            with suppress(OSError):
                async with asyncio.timeout(TLS_PATIENCE_S):
                    return self._match(_HTTP, await client.request(b""))
            with suppress(OSError):
                return self._match(_HTTP, await client.request(_HTTP.request))
        return False

    async def _handshake(self, client: TlsClient, sock: socket.socket) -> Handshake | None:
        """Attempt TLS on `sock`. Return None if the port ignores it but answers plain HTTP."""
        async with asyncio.TaskGroup() as group:
            attempt = group.create_task(client.handshake())
            await asyncio.wait([attempt], timeout=TLS_PATIENCE_S)
            if not attempt.done() and not client.received:
                request = group.create_task(self._send(_PLAIN_HTTP, QUEUED_REPLY_TIMEOUT_S))
                await asyncio.wait([attempt, request], return_when=asyncio.FIRST_COMPLETED)
                if attempt.done() and not client.received:
                    sock.close()  # A server that takes one connection at a time can now read the request.
                await request
                if "service" in self.fields and not client.received:
                    attempt.cancel()
                    return None
        return attempt.result()

    async def _try(self, probes: Sequence[ServiceProbe]) -> bool:
        """Send the requests in order until one identifies the service, and return whether one did."""
        waiting = list(probes)
        running: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            while (waiting or running) and "service" not in self.fields:
                if waiting:
                    running.add(group.create_task(self._send(waiting.pop(0))))
                _, running = await asyncio.wait(
                    running, timeout=STAGGER_S, return_when=asyncio.FIRST_COMPLETED
                )
            for task in running:
                task.cancel()
        return "service" in self.fields

    async def _send(self, probe: ServiceProbe, timeout_s: float | None = None) -> None:
        loop, reply = asyncio.get_running_loop(), b""
        with suppress(OSError), await self._connect() as sock:
            if self.fields["tls"]:
                client = TlsClient(sock, self._host, alpn=probe.alpn)
                if (await client.handshake()).is_established:
                    self._match(probe, await client.request(probe.request))
                return
            started = loop.time()
            async with asyncio.timeout(timeout_s or REPLY_TIMEOUT_S):
                with suppress(ConnectionError):
                    await loop.sock_sendall(sock, probe.request)
                    while len(reply) < _MAX_REPLY_BYTES and (
                        data := await loop.sock_recv(sock, _MAX_REPLY_BYTES)
                    ):
                        reply += data
                        if self._match(probe, reply):
                            return
            # A later hang-up need not reject the request: devices also close idle connections.
            self._has_hung_up |= loop.time() - started <= REPLY_TIMEOUT_S

    def _match(self, probe: ServiceProbe, reply: bytes) -> bool:
        self.has_replied |= bool(reply)
        if "service" not in self.fields and (found := read_reply(probe, reply)):
            self.fields |= {"tls": bool(self.fields["tls"]), **found}
        return "service" in self.fields


def read_reply(probe: ServiceProbe, reply: bytes) -> dict[str, object]:
    """Return the port record's fields that a reply reveals, or nothing if it is not recognized."""
    if reply == probe.request:  # An echo service.
        return {}
    if not re.match(probe.reply, reply, re.DOTALL):
        banner = decode_banner(reply)
        return {"banner": banner, **found} if (found := identify(banner)) else {}
    for service, pattern, product, cpe in _PRODUCTS:
        if service == probe.service and (match := re.search(pattern, reply, re.DOTALL)):
            return describe_software(service, product, match[1].decode() if match.lastindex else None, cpe)
    return describe_software(probe.service)
