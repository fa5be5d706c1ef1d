"""A lenient reader of HTTP/1 responses, with limits on their size.

Scans meet appliances whose responses browsers accept and HTTP libraries do not. libcurl, aiohttp and h11 all
lose the body after a repeated status line, a header without a colon or an invalid Content-Length.
Source: RFC 9112.
"""

import re
import zlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import brotli

MAX_HEAD_BYTES: Final = 256 * 1024
READ_BYTES: Final = 65_536

_MAX_LEADING_LINES: Final = 4
_MAX_HEAD_LINES: Final = 2_000
_MAX_CHUNKS: Final = 50_000
"""Lines and chunks cost far more time than their bytes."""
_STATUS_LINE: Final = re.compile(
    rb"(?:\xef\xbb\xbf)?\s*HTTP/(\d(?:\.\d)?)\s+([1-9]\d\d)(?!\d)", re.IGNORECASE
)
_CHUNK_SIZE: Final = re.compile(rb"\s*([0-9a-fA-F]{1,16})\s*(?:;|$)")
_LENGTH: Final = re.compile(r"[0-9]{1,18}")
_CONTROL_BYTE: Final = re.compile(rb"[\x00-\x08\x0e-\x1f]")
_GZIP_OR_ZLIB: Final = 32 + zlib.MAX_WBITS
_RAW_DEFLATE: Final = -zlib.MAX_WBITS
_UNSUPPORTED_ENCODINGS: Final = frozenset({"zstd", "compress"})


class BoundedBody:
    """A buffer for at most `limit` bytes of a body, counted after decompression to stop zip bombs.

    A meaningless Content-Encoding, such as `utf-8`, is ignored. So is any on a body that is plain text.
    """

    def __init__(self, limit: int, encoding: str) -> None:
        self._limit = limit
        self._encoding = encoding.strip().lower()
        self._decompress: Callable[[bytes, int], bytes] = lambda chunk, _: chunk
        if self._encoding in {"gzip", "x-gzip", "deflate"}:
            self._decompress = zlib.decompressobj(_GZIP_OR_ZLIB).decompress
        elif self._encoding == "br":
            decoder = brotli.Decompressor()
            self._decompress = lambda chunk, size: decoder.process(chunk, output_buffer_limit=size)
        self._bytes = bytearray()
        self._received_bytes = 0
        self._undecoded = bytearray()
        """The start of the body, until some of it has been decoded."""
        self.is_mislabeled = False
        """Whether the body is plain text, although it is declared as compressed."""
        self.is_truncated = False
        """Whether the body exceeded the limit."""

    def feed(self, chunk: bytes) -> bool:
        """Add a chunk of the response body, and return False once the body exceeds the size limit.

        Raises `ValueError` if the chunk cannot be decompressed.
        """
        if self._encoding in _UNSUPPORTED_ENCODINGS:
            raise ValueError(f"Content-Encoding {self._encoding} is not supported.")
        remaining = self._limit - len(self._bytes)
        if self._encoding and not self._bytes:
            self._undecoded += chunk
        try:
            data = self._decode(chunk, remaining + 1)
        except (zlib.error, brotli.error) as error:
            if self._bytes or _CONTROL_BYTE.search(self._undecoded):
                raise ValueError(f"The response body is not valid {self._encoding} data.") from error
            self.is_mislabeled = True
            self._decompress = lambda chunk, _: chunk
            data = bytes(self._undecoded)
        self._bytes += data[:remaining]
        # zlib buffers whatever follows the end of its stream, so the input needs a limit too.
        self._received_bytes += len(chunk)
        self.is_truncated = len(data) > remaining or self._received_bytes > self._limit + READ_BYTES
        return not self.is_truncated

    def value(self) -> bytes:
        return bytes(self._bytes)

    def _decode(self, chunk: bytes, max_bytes: int) -> bytes:
        try:
            return self._decompress(chunk, max_bytes)
        except zlib.error:
            if self._encoding != "deflate" or self._bytes:
                raise
            # "deflate" means the zlib format, but some servers send raw deflate.
            self._decompress = zlib.decompressobj(_RAW_DEFLATE).decompress
            return self._decompress(chunk, max_bytes)


@dataclass(slots=True)
class ResponseReader:
    """An HTTP response reader. The parts that have arrived remain available after an error or a timeout.

    Reading raises `EOFError` if the server closes too early and `ValueError` for unusable data.
    """

    receive: Callable[[], Awaitable[bytes]]
    """Returns the next bytes from the server, at most `READ_BYTES`, or none once it has closed."""
    status: int | None = None
    headers: dict[str, str] = field(default_factory=dict)
    cookies: dict[str, str] = field(default_factory=dict)
    body: BoundedBody = field(default_factory=lambda: BoundedBody(0, ""))
    _is_persistent: bool = False
    _buffer: bytearray = field(default_factory=bytearray)

    async def read_head(self) -> None:
        """Read the status and headers, skipping interim responses such as 103 Early Hints."""
        size, leading, name, has_status = 0, 0, "", False
        for _line_number in range(_MAX_HEAD_LINES):
            line = self._take_line() or await self._read_line()
            if (size := size + len(line)) > MAX_HEAD_BYTES:
                break
            if not has_status:
                has_status, leading = self._parse_status(line, leading), leading + 1
            elif text := line.rstrip(b"\r\n").decode(errors="replace"):
                if text[0] in " \t" and name in self.headers:
                    self.headers[name] += f" {text.strip()}"
                elif ":" in text:
                    name, _, value = text.partition(":")
                    name = name.strip().lower()
                    self._add_header(name, value.strip())
            elif self.status is not None and (self.status >= 200 or self.status == 101):
                return
            else:
                leading, name, has_status = 0, "", False
                self.headers.clear()
        raise ValueError(f"The response headers exceed {MAX_HEAD_BYTES} bytes or {_MAX_HEAD_LINES} lines.")

    @property
    def is_event_stream(self) -> bool:
        return self.headers.get("content-type", "").lower().startswith("text/event-stream")

    async def read_body(self, max_bytes: int, *, with_events: bool = False) -> bool:
        """Read up to `max_bytes` of the decoded body. Return whether the connection can be reused.

        An event stream may never end, so it is read only `with_events`.
        """
        self.body = BoundedBody(max_bytes, self.headers.get("content-encoding", ""))
        lengths = {part.strip() for part in self.headers.get("content-length", "").split(",")}
        if self.status in (101, 204, 304) or (self.is_event_stream and not with_events):
            return False
        if "chunked" in self.headers.get("transfer-encoding", "").lower():
            is_delimited = await self._read_chunks()
        elif all(map(_LENGTH.fullmatch, lengths)):
            is_delimited = await self._read_exactly(max(map(int, lengths)))
        else:
            await self._read_to_end()
            return False
        is_closing = "close" in self.headers.get("connection", "").lower()
        return is_delimited and self._is_persistent and not (is_closing or self._buffer.strip())

    def _parse_status(self, line: bytes, skipped: int) -> bool:
        """Return whether a line is the status line, rather than one of the few blank lines before it."""
        if match := _STATUS_LINE.match(line):
            self._is_persistent, self.status = match[1] == b"1.1", int(match[2])
        elif not line:
            raise EOFError("The server closed the connection without a response.")
        elif line.strip() or skipped + 1 >= _MAX_LEADING_LINES:
            raise ValueError("The response is not HTTP.")
        return match is not None

    def _take(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def _take_line(self) -> bytes:
        """Return the next line if all of it has arrived, and otherwise nothing."""
        return self._take(self._buffer.find(b"\n") + 1)

    async def _read_line(self) -> bytes:
        """Return the next line, or what there is of it once the server has closed."""
        while not (line := self._take_line()):
            if len(self._buffer) > MAX_HEAD_BYTES:
                raise ValueError(f"A line of the response exceeds {MAX_HEAD_BYTES} bytes.")
            if not (data := await self.receive()):
                return self._take(len(self._buffer))
            self._buffer += data
        return line

    async def _read(self, max_bytes: int) -> bytes:
        if not self._buffer:
            self._buffer += await self.receive()
        return self._take(max_bytes)

    def _add_header(self, name: str, value: str) -> None:
        if name == "set-cookie":
            cookie, _, content = value.partition(";")[0].partition("=")
            self.cookies[cookie.strip()] = content.strip()
        if name in self.headers and name not in ("content-type", "location"):
            value = f"{self.headers[name]}, {value}"
        self.headers[name] = value

    async def _read_chunks(self) -> bool:
        for _ in range(_MAX_CHUNKS):
            if not (line := await self._read_line()):
                raise EOFError("The response body ended before its last chunk.")
            match = _CHUNK_SIZE.match(line)
            if match is None:  # The server announced chunks but sends a plain body.
                if self.body.feed(line):
                    await self._read_to_end()
                return False
            size = int(match[1], 16)
            if not await self._read_exactly(size):
                return False
            terminator = await self._read_line()
            if size == 0:
                return not terminator.strip()  # Trailers are left unread.
        raise ValueError(f"The response body has more than {_MAX_CHUNKS} chunks.")

    async def _read_exactly(self, size: int) -> bool:
        while size:
            data = await self._read(size)
            if not data:
                raise EOFError("The response body is shorter than its declared length.")
            if not self.body.feed(data):
                return False
            size -= len(data)
        return True

    async def _read_to_end(self) -> None:
        while (data := await self._read(READ_BYTES)) and self.body.feed(data):
            pass
