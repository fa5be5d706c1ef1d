"""The checks of an SSH server's version, algorithms and RSA host key. Source: RFC 4253 and RFC 8731."""

import re
import secrets
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from runlane.scanning.probes.exchanges import Channel, TcpService, UnexpectedReply
from runlane.scanning.probes.network_checks import CheckResults
from runlane.scanning.probes.proofs import join_command
from runlane.scanning.tools.checks.model import Proof

_IDENTIFICATION: Final = b"SSH-2.0-Runlane\r\n"
_SSH1_ONLY_VERSIONS: Final = frozenset(b"1.%d" % minor for minor in range(10))
"""A server of version 1.99 speaks SSH-2 as well."""

_KEXINIT: Final = b"\x14"
_KEX_ECDH_INIT: Final = b"\x1e"
_KEX_ECDH_REPLY: Final = b"\x1f"
_COOKIE_BYTES: Final = 16
_NAME_LISTS: Final = 10
_KEXINIT_END: Final = bytes(5)
"""No guessed packet follows, and the reserved field is zero."""
_CURVE25519_KEY_BYTES: Final = 32

_OWN_KEY_EXCHANGES: Final = b"curve25519-sha256,curve25519-sha256@libssh.org"
_OWN_HOST_KEYS: Final = b"rsa-sha2-512,rsa-sha2-256,ssh-rsa"
_MIN_RSA_BITS: Final = 2_047
"""Some generators make a 2048-bit key one bit short."""
_WEAK_ALGORITHMS: Final = {
    "ssh-weak-algorithms": rb"diffie-hellman-group(?:1|-exchange)-sha1|ssh-dss|\b\w{1,12}-cbc|arcfour\d*"
    rb"|hmac-md5|hmac-sha1-96",
    "ssh-sha1": rb"diffie-hellman-group14-sha1|ssh-rsa",
}


@dataclass(frozen=True, slots=True)
class _Greeting:
    """A server's version, and the comma-separated algorithms of its KEXINIT message. SSH-1 sends none."""

    version: bytes
    key_exchanges: bytes = b""
    host_keys: bytes = b""
    other_lists: tuple[bytes, ...] = ()
    """Ciphers, MACs, compression methods and languages, each for both directions."""
    unread: bytes = b""
    """The bytes that arrived after the message."""


class _Packet(NamedTuple):
    body: bytes
    """The message after its type, with the padding."""
    unread: bytes


async def check_ssh(service: TcpService) -> CheckResults:
    """Read the server's algorithms and its RSA host key.

    All checks share one connection, because OpenSSH penalizes clients that leave without logging in.
    """
    async with service.connect() as channel:
        greeting, turn = await channel.request(_IDENTIFICATION, _parse_greeting)
        results: CheckResults = {"ssh-v1": None if greeting.version == b"2.0" else "The greeting is SSH-1."}
        service.proofs["ssh-v1"] = service.prove([replace(turn, pattern=r"(?m)^(?P<evidence>SSH-\S+)")])

        offered = b",".join((greeting.key_exchanges, greeting.host_keys, *greeting.other_lists))
        for check_id, pattern in _WEAK_ALGORITHMS.items():
            shown = replace(turn, pattern=f"(?P<evidence>{pattern.decode()})")
            service.proofs[check_id] = service.prove([shown])
            names = b", ".join(sorted(set(re.findall(pattern, offered)))).decode()
            results[check_id] = f"Offered: {names}" if names else None

        if b"rsa" not in greeting.host_keys:
            results["ssh-weak-host-key"] = None
        elif b"curve25519-sha256" in greeting.key_exchanges:
            with suppress(OSError):  # The other results stand.
                bits = await _fetch_rsa_bits(channel, greeting)
                is_weak = bits < _MIN_RSA_BITS
                results["ssh-weak-host-key"] = f"The RSA key has {bits} bits." if is_weak else None
                service.proofs["ssh-weak-host-key"] = _prove_host_key(service, bits)
    return results


async def _fetch_rsa_bits(channel: Channel, greeting: _Greeting) -> int:
    """Begin a key exchange in which the server must show its RSA host key, and return the key's size."""
    name_lists = (_OWN_KEY_EXCHANGES, _OWN_HOST_KEYS, *greeting.other_lists)
    offer = _KEXINIT + bytes(_COOKIE_BYTES) + b"".join(map(_encode_string, name_lists)) + _KEXINIT_END
    public_key = _KEX_ECDH_INIT + _encode_string(secrets.token_bytes(_CURVE25519_KEY_BYTES))
    request = _encode_packet(offer) + _encode_packet(public_key)
    bits, _ = await channel.request(request, partial(_parse_rsa_bits, greeting.unread))
    return bits


def _prove_host_key(service: TcpService, bits: int) -> Proof:
    scan = join_command("ssh-keyscan", "-t", "rsa", "-p", service.port, service.address)
    return Proof(
        f"> Key exchange for an RSA host key\n< ssh-rsa, {bits} bits",
        f"{scan} 2>/dev/null | ssh-keygen -lf -",
    )


def _parse_greeting(reply: bytes) -> _Greeting | None:
    """Parse the identification line, which may follow other lines, and KEXINIT. None means incomplete."""
    identification = (b"\n" + reply).partition(b"\nSSH-")[2]
    line, _, packets = identification.partition(b"\n")
    version, dash, _ = line.partition(b"-")
    if dash and version in _SSH1_ONLY_VERSIONS:
        return _Greeting(version)
    if not (dash and version.replace(b".", b"").isdigit()):
        return None
    if (packet := _find_packet(packets, _KEXINIT)) is None:
        return None
    key_exchanges, host_keys, *others = _parse_strings(packet.body[_COOKIE_BYTES:], _NAME_LISTS)
    return _Greeting(version, key_exchanges, host_keys, tuple(others), packet.unread)


def _parse_rsa_bits(unread: bytes, reply: bytes) -> int | None:
    """Return the size of the host key in a reply to the key exchange. None means incomplete."""
    if (packet := _find_packet(unread + reply, _KEX_ECDH_REPLY)) is None:
        return None
    [host_key] = _parse_strings(packet.body, 1)
    key_type, _exponent, modulus = _parse_strings(host_key, 3)
    if key_type != b"ssh-rsa" or not modulus:
        raise UnexpectedReply("The SSH server did not send an RSA host key.")
    return int.from_bytes(modulus).bit_length()


def _find_packet(data: bytes, message_type: bytes) -> _Packet | None:
    """Return the first complete packet of this type, skipping others such as debug messages."""
    start = 0
    while (end := start + 4 + int.from_bytes(data[start : start + 4])) <= len(data):
        content = data[start + 4 : end]  # The length of the padding, the type, the body and the padding.
        if content[1:2] == message_type:
            return _Packet(content[2:], data[end:])
        if not content:
            break
        start = end
    return None


def _parse_strings(data: bytes, count: int) -> list[bytes]:
    """Return the first `count` strings, each of which follows its four-byte length."""
    strings = []
    for _ in range(count):
        end = 4 + int.from_bytes(data[:4])
        if end > len(data):
            raise UnexpectedReply("The service's response was not recognized.")
        strings.append(data[4:end])
        data = data[end:]
    return strings


def _encode_string(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _encode_packet(payload: bytes) -> bytes:
    """Frame a payload with at least four bytes of padding, to a multiple of eight bytes."""
    padding = 4 + -(len(payload) + 9) % 8
    return _encode_string(bytes([padding]) + payload + bytes(padding))
