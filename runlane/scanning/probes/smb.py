"""The search for SMB shares that guests can read. It opens each share's root directory and nothing in it.

SMB libraries open their own blocking sockets, which would bypass the job's rate limit and timeout.
Source: Microsoft's specifications MS-SMB2, MS-NLMP and MS-SRVS.
"""

import asyncio
import re
import secrets
from struct import pack
from typing import Final
from uuid import UUID

from runlane.scanning.probes.exchanges import MAX_REPLY_BYTES, Channel, TcpService, UnexpectedReply

_NEGOTIATE, _SESSION_SETUP, _TREE_CONNECT, _CREATE, _IOCTL = 0, 1, 3, 5, 11
_PENDING: Final = 0x103
_SUCCESS: Final = (0, 0x80000005, 0xC0000016)  # also a partial response, and a login that continues
_OVERLOADED: Final = (0xC0000017, 0xC000009A, 0xC00000D0, 0xC0000205)
_HEADER_BYTES: Final = 64
_DIALECTS: Final = (0x202, 0x210, 0x300, 0x302, 0x311)
_NTLM_FLAGS: Final = 0x00080205  # Unicode, NTLM and extended session security
_LIST_DIRECTORY, _USE_PIPE = 0x1, 0x12019F
_PIPE_TRANSCEIVE: Final = 0x11C017
_RPC_REQUEST, _RPC_BIND = 0, 11
_LAST_FRAGMENT: Final = 0x2
_SERVER_SERVICE: Final = UUID("4b324fc8-1670-01d3-1278-5a47bf6ee188").bytes_le + pack("<I", 3)
_NDR: Final = UUID("8a885d04-1ceb-11c9-9fe8-08002b104860").bytes_le + pack("<I", 2)
_NDR_STRING: Final = re.compile(rb"([^\0])\0{7}\1\0{3}((?:..)+?)\0\0", re.DOTALL)
_COMMON_SHARES: Final = ("public", "share", "shared", "data", "backup")
"""Tried if the server does not list its shares."""


class _Denied(Exception):
    """The server refused an SMB request."""


async def find_guest_share(service: TcpService) -> str | None:
    """Name a share that is readable without a password. Raises `OSError` if the result is inconclusive."""
    is_partial = False
    for user in ("", "guest"):
        async with service.connect() as channel:
            client = _SmbClient(channel, service.address)
            try:
                await client.log_in(user)
            except _Denied:
                continue
            for share in await client.list_shares():
                try:
                    await client.open(share, "", _LIST_DIRECTORY)
                except _Denied:
                    continue
                return f"The share {share!r} opened without a password."
            is_partial |= client.has_partial_reply
    if is_partial:
        raise UnexpectedReply("The list of shares is too long, so not all of them were tried.")
    return None


class _SmbClient:
    def __init__(self, channel: Channel, address: str) -> None:
        self.has_partial_reply = False
        self._channel = channel
        self._address = address
        self._message_id = 0
        self._tree_and_session = bytes(12)

    async def log_in(self, user: str) -> None:
        integrity = pack("<HH4xHHH32s", 1, 38, 1, 32, 1, secrets.token_bytes(32))
        negotiate = pack("<HHH6x16sIH2x5H2x", 36, 5, 1, secrets.token_bytes(16), 112, 1, *_DIALECTS)
        await self._request(_NEGOTIATE, negotiate + integrity)
        name = user.encode("utf-16-le")
        fields = b"".join(pack("<HHI", size, size, 64) for size in (0, 0, 0, len(name), 0, 0))
        for token in (
            pack("<8sII16x", b"NTLMSSP", 1, _NTLM_FLAGS),
            pack("<8sI48sI", b"NTLMSSP", 3, fields, _NTLM_FLAGS) + name,
        ):
            await self._request(_SESSION_SETUP, pack("<HxB8xHH8x", 25, 1, 88, len(token)) + token)

    async def list_shares(self) -> list[str]:
        try:
            pipe = await self.open("IPC$", "srvsvc", _USE_PIPE)
            bind = pack("<HH4xB5xBx", 4_280, 4_280, 1, 1) + _SERVER_SERVICE + _NDR
            await self._call(pipe, _RPC_BIND, bind)
            # NetrShareEnum at level 0, which returns only names.
            reply = await self._call(pipe, _RPC_REQUEST, pack("<I2xH12xI8xi4x", 32, 15, 1, -1))
        except _Denied:
            reply = b""
        names = [match[2].decode("utf-16-le", errors="replace") for match in _NDR_STRING.finditer(reply)]
        return [name for name in names or _COMMON_SHARES if name.upper() not in ("IPC$", "PRINT$")]

    async def open(self, share: str, path: str, access: int) -> bytes:
        """Open an existing directory or pipe, and return its file ID."""
        tree, name = rf"\\{self._address}\{share}".encode("utf-16-le"), path.encode("utf-16-le")
        share_type = (await self._request(_TREE_CONNECT, pack("<H2xHH", 9, 72, len(tree)) + tree))[2:3]
        if share_type == b"\x03":  # Opening anything on a printer share would start a print job.
            raise _Denied
        create = pack("<H2xI16xI4xII4xHH8x", 57, 2, access, 7, 1, 120, len(name)) + (name or b"\0")
        return (await self._request(_CREATE, create))[64:80]

    async def _call(self, pipe: bytes, kind: int, body: bytes) -> bytes:
        message = pack("<BxBBIH2xI", 5, kind, 3, 0x10, 16 + len(body), 1) + body
        control = pack("<H2xI16sII12xII4x", 57, _PIPE_TRANSCEIVE, pipe, 120, len(message), 4_280, 1)
        reply = (await self._request(_IOCTL, control + message))[48:]
        self.has_partial_reply |= not int.from_bytes(reply[3:4]) & _LAST_FRAGMENT
        return reply[24:]

    async def _request(self, command: int, body: bytes) -> bytes:
        identifiers = (self._message_id, self._tree_and_session)
        message = pack("<4sHH4xHH8xQ4x12s16x", b"\xfeSMB", _HEADER_BYTES, 1, command, 1, *identifiers) + body
        self._message_id += 1
        await self._channel.send(len(message).to_bytes(4) + message)
        status = _PENDING
        async with asyncio.timeout(self._channel.timeout_s):
            while status == _PENDING:
                reply = await self._receive()
                status = int.from_bytes(reply[8:12], "little")
        if status in _OVERLOADED:
            raise UnexpectedReply("The SMB server is out of resources.")
        if status not in _SUCCESS:
            raise _Denied
        if command in (_SESSION_SETUP, _TREE_CONNECT):
            self._tree_and_session = reply[36:48]
        return reply[_HEADER_BYTES:]

    async def _receive(self) -> bytes:
        try:
            size = int.from_bytes(await self._channel.reader.readexactly(4))
            reply = await self._channel.reader.readexactly(size) if size <= MAX_REPLY_BYTES else b""
        except EOFError:
            reply = b""
        if not reply.startswith(b"\xfeSMB"):
            raise UnexpectedReply("The service did not respond with SMB 2 or 3.")
        return reply
