"""Access to a container's standard streams over the engine's attach connection."""

import asyncio
import contextlib
import os
import socket
import struct
from concurrent.futures import Executor
from typing import Final, Protocol

_HEADER: Final = struct.Struct(">BxxxL")
_STDERR: Final = 2

_READ_BYTES: Final = 65_536


class OutputDemultiplexer:
    """An incremental decoder of Docker's combined stdout and stderr stream.

    Each frame's 8-byte header gives its stream and length.
    """

    def __init__(self) -> None:
        self._header = b""
        self._remaining = 0
        self._is_stderr = False

    def feed(self, data: bytes) -> list[tuple[bool, bytes]]:
        """Decode the next bytes of a container's output into `(is_stderr, data)` chunks."""
        chunks: list[tuple[bool, bytes]] = []
        while data:
            if self._remaining:
                chunk, data = data[: self._remaining], data[self._remaining :]
                self._remaining -= len(chunk)
                chunks.append((self._is_stderr, chunk))
                continue
            missing = _HEADER.size - len(self._header)
            self._header, data = self._header + data[:missing], data[missing:]
            if len(self._header) == _HEADER.size:
                stream, self._remaining = _HEADER.unpack(self._header)
                self._is_stderr = stream == _STDERR
                self._header = b""
        return chunks


class _Response(Protocol):
    def close(self) -> None: ...


class RawSocket(Protocol):
    """The object that the Docker SDK returns for an attach request."""

    _response: _Response

    def fileno(self) -> int: ...


class ContainerStreams:
    """A connection to a container's stdin, stdout and stderr.

    Reads and writes block, so they run in the thread pool `pool`. At most one read and one write may be in
    progress at a time.
    """

    def __init__(self, sdk_socket: RawSocket, pool: Executor) -> None:
        # Duplicate the SDK's socket, which has a timeout and does not support half-closing.
        self._socket = socket.socket(fileno=os.dup(sdk_socket.fileno()))
        self._socket.setblocking(True)
        self._response = sdk_socket._response
        self._pool = pool
        self._frames = OutputDemultiplexer()
        self._is_closed = False

    async def read(self) -> list[tuple[bool, bytes]] | None:
        """Return the container's next output as `(is_stderr, data)` chunks, or None at EOF.

        A broken connection counts as EOF; the container's exit status explains it.
        """
        return await asyncio.get_running_loop().run_in_executor(self._pool, self._read)

    async def write(self, data: bytes) -> None:
        """Write to stdin and close it. Input that the container does not read is discarded."""
        await asyncio.get_running_loop().run_in_executor(self._pool, self._write, data)

    def close(self) -> None:
        """Interrupt pending reads and writes and close the connection. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._response.close()

    def _read(self) -> list[tuple[bool, bytes]] | None:
        with contextlib.suppress(OSError):
            while data := self._socket.recv(_READ_BYTES):
                if chunks := self._frames.feed(data):
                    return chunks
        return None

    def _write(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            self._socket.sendall(data)
            self._socket.shutdown(socket.SHUT_WR)
