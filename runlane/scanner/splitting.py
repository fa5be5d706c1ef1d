from typing import Final

MAX_LINE_BYTES: Final = 1024 * 1024
"""A tool that writes a longer line is killed."""


class Splitter:
    """Incremental line splitter with limits on total size and line length."""

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self._rest = b""
        self.heard_bytes = 0

    @property
    def is_over(self) -> bool:
        return self.heard_bytes > self._most_bytes or len(self._rest) > MAX_LINE_BYTES

    def feed(self, chunk: bytes) -> list[bytes]:
        """Return the lines completed by this chunk, without newlines, or none once a limit is exceeded."""
        self.heard_bytes += len(chunk)
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        return [] if self.is_over else lines

    def rest(self) -> list[bytes]:
        """Return the final line if it has no trailing newline."""
        rest, self._rest = self._rest, b""
        return [rest] if rest else []
