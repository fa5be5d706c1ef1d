"""Reading of the greeting that a service sends on connect, and identification of the software from it."""

import asyncio
import re
import socket
from typing import Final

from runlane.scanning.tools.fingerprints import builtin_products, recog

BANNER_TIMEOUT_S: Final = 1.5
MAX_BANNER_BYTES: Final = 1_024

_PROTOCOLS: Final = (
    ("ssh", r"SSH-\d"),
    ("smtp", r"220[ -].*\bE?SMTP\b"),
    ("ftp", r"220[ -].*FTP"),
    ("imap", r"\* OK\b"),
    ("pop3", r"\+OK\b"),
    ("redis", r"-DENIED .*protected mode"),
    ("vnc", r"RFB \d{3}\.\d{3}"),
    ("rsync", r"@RSYNCD: "),
    ("mysql", r".?\x00\x00\x00\ufffd.{2,8}(?:Host '|Too many connections)"),
    ("smtp", r"(?:421|554)[ -].*SMTP"),
    ("nntp", r"20[01] .*(?:NNTP|NNRP|[Nn]ews)"),
    ("telnet", r"\ufffd\ufffd[\x00-\x27](?:\ufffd\ufffd|[\s -~]*\Z|.*(?:ogin|sername|assword):)"),
    ("telnet", r"(?i)[^<{]*\b(?:login|username):\Z"),
    ("svn", r"\( success \( \d \d \("),
    ("irc", r"(?::\S+ )?NOTICE (?:AUTH|Auth|\*) :"),
    ("munin", r"# munin node at "),
    ("http2", r"\x00\x00.\x04\x00{5}"),
)
"""The greetings of protocols, for those that match no product's marker. The first match wins."""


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
    for product in builtin_products().values():
        for marker in product.markers:
            kind, _, service = marker.place.partition(":")
            if kind == "greeting" and (version := marker.find_version(banner.encode())) is not None:
                return describe_software(service, product.name, version or None, *product.cpes[:1])
    for service, pattern in _PROTOCOLS:
        if re.match(pattern, banner, re.DOTALL | re.ASCII):
            return describe_software(service, *(recog.find_product(f"greeting:{service}", banner) or ()))
    return {}


def describe_software(
    service: str, product: str | None = None, version: str | None = None, cpe: str | None = None
) -> dict[str, object]:
    """Return the fields of a port record that name its software. `cpe` is `vendor:product`."""
    names = [f"cpe:/a:{cpe}:{version}" if version else f"cpe:/a:{cpe}"] if cpe else []
    return {"service": service, "product": product, "version": version, "cpe": names}
