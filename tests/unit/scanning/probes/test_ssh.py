"""The SSH checks against scripted servers."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from runlane.scanning.probes.exchanges import Channel, TcpService, UnexpectedReply
from runlane.scanning.probes.ssh import check_ssh

CLEAN = dict.fromkeys(("ssh-v1", "ssh-weak-algorithms", "ssh-sha1", "ssh-weak-host-key"))


def strings(*values):
    return b"".join(len(each).to_bytes(4) + each for each in values)


def packet(payload):
    return strings(b"\x04" + payload + bytes(4))


def greeting(
    version=b"2.0",
    host_keys=b"rsa-sha2-512",
    ciphers=b"aes128-ctr",
    macs=b"hmac-sha2-256",
    exchanges=b"curve25519-sha256",
):
    lists = strings(exchanges, host_keys, ciphers, ciphers, macs, macs, b"none", b"none", b"", b"")
    return b"SSH-%s-Test\r\n" % version + packet(b"\x14" + bytes(16) + lists + bytes(5))


def key_reply(bits):
    modulus = (1 << (bits - 1)).to_bytes(bits // 8 + 1)
    return packet(b"\x1f" + strings(strings(b"ssh-rsa", b"\x01\x00\x01", modulus), bytes(32), b"signature"))


async def check(*reads):
    """Run the checks on a connection that delivers these pieces, and then ends."""
    reader = Mock(asyncio.StreamReader, read=AsyncMock(side_effect=[*reads, b""]))

    class Service(TcpService):
        @asynccontextmanager
        async def connect(self, alpn=None):
            yield Channel(reader, Mock(), self.egress, self.timeout_s)

    return await check_ssh(Service(AsyncMock(), "a.test", "127.0.0.1", 22, False, 60, {}))


@pytest.mark.parametrize(
    ("bits", "evidence"), [(1024, "The RSA key has 1024 bits."), (2047, None), (2048, None)]
)
async def test_rsa_host_key_is_measured(bits, evidence):
    assert await check(greeting(), key_reply(bits)) == CLEAN | {"ssh-weak-host-key": evidence}


async def test_other_lines_and_packets_are_skipped_however_the_bytes_arrive():
    debug = packet(b"\x04\x00" + strings(b"hello", b""))
    stream = b"Welcome\r\n" + greeting() + debug + key_reply(1024)

    for size in (1, 7, 100):
        results = await check(*(stream[start : start + size] for start in range(0, len(stream), size)))
        assert results["ssh-weak-host-key"] == "The RSA key has 1024 bits."


@pytest.mark.parametrize("reply", [b"SSH-1.5-Old\n", greeting(b"1.99", host_keys=b"ssh-ed25519")])
async def test_ssh1_is_reported(reply):
    assert await check(reply) == CLEAN | {"ssh-v1": "The greeting is SSH-1."}


async def test_length_of_a_list_is_not_read_as_part_of_an_algorithm():
    ciphers = b"aes128-cbc,".ljust(ord("l"), b"x")

    results = await check(greeting(host_keys=b"ssh-ed25519", ciphers=ciphers))

    assert results == CLEAN | {"ssh-weak-algorithms": "Offered: aes128-cbc"}


@pytest.mark.parametrize(
    ("kind", "name", "check_id"),
    [
        ("exchanges", "diffie-hellman-group1-sha1", "ssh-weak-algorithms"),
        ("exchanges", "diffie-hellman-group-exchange-sha1", "ssh-weak-algorithms"),
        ("exchanges", "diffie-hellman-group14-sha1", "ssh-sha1"),
        ("exchanges", "diffie-hellman-group14-sha256", None),
        ("host_keys", "ssh-dss", "ssh-weak-algorithms"),
        ("ciphers", "arcfour256", "ssh-weak-algorithms"),
        ("macs", "hmac-md5", "ssh-weak-algorithms"),
        ("macs", "hmac-sha1-96", "ssh-weak-algorithms"),
        ("macs", "hmac-sha1", None),
    ],
)
async def test_weak_algorithm_is_found_in_each_list(kind, name, check_id):
    results = await check(greeting(**{"host_keys": b"ssh-ed25519", kind: name.encode()}))

    assert results == CLEAN | ({check_id: f"Offered: {name}"} if check_id else {})


async def test_rsa_key_is_not_requested_without_a_common_key_exchange():
    assert "ssh-weak-host-key" not in await check(greeting(exchanges=b"ecdh-sha2-nistp256"), key_reply(1024))


async def test_failed_key_exchange_leaves_only_the_host_key_undecided():
    results = await check(greeting(host_keys=b"ssh-rsa"), key_reply(1024)[:20])

    assert results == {"ssh-v1": None, "ssh-weak-algorithms": None, "ssh-sha1": "Offered: ssh-rsa"}


@pytest.mark.parametrize("reply", [greeting()[:-20], b"SSH-2.0-Test\r\n" + packet(b"\x14"), b"220 Hello\r\n"])
async def test_broken_greeting_is_inconclusive(reply):
    with pytest.raises(UnexpectedReply):
        await check(reply)
