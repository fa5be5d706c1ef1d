import zlib
from collections.abc import Callable
from typing import Final, TypeAlias

_GZIP_OR_ZLIB: Final = 32 + zlib.MAX_WBITS
_RAW_DEFLATE: Final = -zlib.MAX_WBITS

Decompressor: TypeAlias = Callable[[bytes, int], bytes]
"""Takes a compressed chunk and the maximum number of bytes to return."""


class BoundedBody:
    """A buffer for at most `limit` bytes of a body, counted after decompression to stop zip bombs.

    A body with an unsupported Content-Encoding is stored as received.
    """

    def __init__(self, limit: int, encoding: str) -> None:
        self._limit = limit
        self._encoding = encoding.strip().lower()
        self._decompressor: Decompressor | None = None
        if self._encoding in {"gzip", "x-gzip", "deflate"}:
            self._decompressor = zlib.decompressobj(_GZIP_OR_ZLIB).decompress
        self._bytes = bytearray()
        self.is_truncated = False
        """Whether the body exceeded the limit or failed to decompress."""

    def feed(self, chunk: bytes) -> bool:
        """Add a received chunk. Return False when the caller should stop reading."""
        try:
            self._append(chunk if self._decompressor is None else self._inflate(self._decompressor, chunk))
        except zlib.error:
            self.is_truncated = True
        return not self.is_truncated

    def value(self) -> bytes:
        return bytes(self._bytes)

    def _append(self, data: bytes) -> None:
        remaining = self._limit - len(self._bytes)
        self._bytes += data[:remaining]
        self.is_truncated = len(data) > remaining

    def _inflate(self, decompressor: Decompressor, chunk: bytes) -> bytes:
        remaining = self._limit - len(self._bytes) + 1
        try:
            return decompressor(chunk, remaining)
        except zlib.error:
            if self._encoding != "deflate" or self._bytes:
                raise
            # "deflate" means the zlib format, but some servers send raw deflate.
            raw_deflate = zlib.decompressobj(_RAW_DEFLATE).decompress
            self._decompressor = raw_deflate
            return raw_deflate(chunk, remaining)
