"""Reading of the greeting that a service sends on connect, and identification of the software from it."""

import asyncio
import re
import socket
from typing import Final

from runlane.scanning.probes.recog import find_product

BANNER_TIMEOUT_S: Final = 1.5
MAX_BANNER_BYTES: Final = 1_024

_VERSION: Final = r"(?P<version>\d+(?:\.\d+){1,3}(?:[a-z]{1,4}\d{0,3})?)"
_MYSQL: Final = r".\x00\x00\x00\n"  # packet header and protocol version 10

_SIGNATURES: Final = (
    ("ssh", rf"SSH-[\d.]+-OpenSSH[_-](?:for_Windows_)?{_VERSION}", "OpenSSH", "openbsd:openssh"),
    ("ssh", rf"SSH-[\d.]+-dropbear(?:_{_VERSION})?", "Dropbear", "dropbear_ssh_project:dropbear_ssh"),
    ("ssh", rf"SSH-[\d.]+-libssh[_-]{_VERSION}", "libssh", "libssh:libssh"),
    ("ssh", r"SSH-\d", None, None),
    ("smtp", r"220[ -].*SMTP Postfix", "Postfix", "postfix:postfix"),
    ("smtp", r"220[ -].*SMTP Exim(?: (?P<version>\d+(?:[._]\d+){1,3}))?", "Exim", "exim:exim"),
    ("smtp", rf"220[ -].*SMTP Sendmail(?: {_VERSION})?", "Sendmail", "sendmail:sendmail"),
    ("smtp", r"220[ -].*SMTP OpenSMTPD", "OpenSMTPD", "openbsd:opensmtpd"),
    ("smtp", r"220[ -].*Microsoft ESMTP MAIL", "Microsoft ESMTP", None),
    ("ftp", rf"220[ -].*\(vsFTPd {_VERSION}", "vsftpd", "vsftpd_project:vsftpd"),
    ("ftp", rf"220[ -].*ProFTPD(?: {_VERSION})?", "ProFTPD", "proftpd:proftpd"),
    ("ftp", r"220[ -].*Pure-FTPd", "Pure-FTPd", "pureftpd:pure-ftpd"),
    (
        "ftp",
        rf"220[ -]FileZilla Server(?: version)?(?: {_VERSION})?",
        "FileZilla Server",
        "filezilla-project:filezilla_server",
    ),
    ("ftp", r"220[ -]Microsoft FTP Service", "Microsoft FTP Service", "microsoft:ftp_service"),
    ("smtp", r"220[ -].*\bE?SMTP\b", None, None),
    ("ftp", r"220[ -].*FTP", None, None),
    ("imap", r"\* OK .*Dovecot", "Dovecot", "dovecot:dovecot"),
    ("imap", rf"\* OK .*Cyrus IMAP4?(?: v?{_VERSION})?", "Cyrus IMAP", "cyrus:imap"),
    ("imap", r"\* OK\b", None, None),
    ("pop3", r"\+OK .*Dovecot", "Dovecot", "dovecot:dovecot"),
    ("pop3", r"\+OK\b", None, None),
    ("mysql", rf"{_MYSQL}(?:5\.5\.5-)?{_VERSION}-MariaDB", "MariaDB", "mariadb:mariadb"),
    ("mysql", rf"{_MYSQL}{_VERSION}", "MySQL", "oracle:mysql"),
    ("redis", r"-DENIED .*protected mode", None, None),
    ("vnc", r"RFB \d{3}\.\d{3}", None, None),
    ("rsync", r"@RSYNCD: ", None, None),
    ("mysql", r".?\x00\x00\x00\ufffd.{2,8}(?:Host '|Too many connections)", None, None),
    ("smtp", r"(?:421|554)[ -].*SMTP", None, None),
    ("nntp", r"20[01] .*(?:NNTP|NNRP|[Nn]ews)", None, None),
    ("telnet", r"\ufffd\ufffd[\x00-\x27](?:\ufffd\ufffd|\Z|.*(?:ogin|sername|assword):)", None, None),
    ("nats", rf'INFO \{{"server_id".*?"version":"{_VERSION}', "NATS", "linuxfoundation:nats-server"),
    (
        "activemq",
        rf"\x00.{{2,3}}\x01ActiveMQ(?:.*ProviderVersion...{_VERSION})?",
        "ActiveMQ",
        "apache:activemq",
    ),
    ("svn", r"\( success \( \d \d \(", None, None),
    ("irc", r"(?::\S+ )?NOTICE (?:AUTH|Auth|\*) :", None, None),
    ("munin", r"# munin node at ", None, None),
    ("http2", r"\x00\x00.\x04\x00{5}", None, None),
)
"""The service, pattern, product and CPE `vendor:product`. The first match wins."""


async def read_banner(sock: socket.socket, timeout_s: float | None = None) -> str | None:
    """Return the text that the service sends unprompted, or None if it stays silent or disconnects."""
    try:
        async with asyncio.timeout(timeout_s or BANNER_TIMEOUT_S):
            data = await asyncio.get_running_loop().sock_recv(sock, MAX_BANNER_BYTES)
    except OSError:
        return None
    return decode_banner(data) or None


def decode_banner(data: bytes) -> str:
    return data[:MAX_BANNER_BYTES].decode(errors="replace").strip()


def identify(banner: str) -> dict[str, object]:
    """Identify the software that sent a greeting (banner), as `service`, `product`, `version` and `cpe`.

    `cpe` is a list of Common Platform Enumeration names, such as `cpe:/a:openbsd:openssh`. The result is
    empty if the greeting is not recognized.
    """
    for service, pattern, product, cpe in _SIGNATURES:
        if match := re.match(pattern, banner, re.DOTALL | re.ASCII):
            if product is None and (software := find_product(service, banner)):
                return describe_software(service, *software)
            return describe_software(service, product, match.groupdict().get("version"), cpe)
    return {}


def describe_software(
    service: str, product: str | None = None, version: str | None = None, cpe: str | None = None
) -> dict[str, object]:
    """Return the fields of a port record that name its software. `cpe` is `vendor:product`."""
    names = [f"cpe:/a:{cpe}:{version}" if version else f"cpe:/a:{cpe}"] if cpe else []
    return {"service": service, "product": product, "version": version, "cpe": names}
