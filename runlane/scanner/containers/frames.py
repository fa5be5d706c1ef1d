import struct
from typing import Final

_HEADER: Final = struct.Struct(">BxxxL")
_STDERR: Final = 2


class Frames:
    """Incremental decoder of multiplexed output. Each frame's 8-byte header gives its stream and length."""

    def __init__(self) -> None:
        self._head = b""
        self._left = 0
        self._is_diagnostics = False

    def feed(self, data: bytes) -> list[tuple[bool, bytes]]:
        """Decode bytes into `(is_stderr, data)` chunks."""
        pieces: list[tuple[bool, bytes]] = []
        while data:
            if self._left:
                piece, data = data[: self._left], data[self._left :]
                self._left -= len(piece)
                pieces.append((self._is_diagnostics, piece))
                continue
            missing = _HEADER.size - len(self._head)
            self._head, data = self._head + data[:missing], data[missing:]
            if len(self._head) == _HEADER.size:
                stream, self._left = _HEADER.unpack(self._head)
                self._is_diagnostics = stream == _STDERR
                self._head = b""
        return pieces
