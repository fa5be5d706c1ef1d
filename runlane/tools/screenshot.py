import base64
import binascii
import hashlib
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from runlane.tools.records import Fields, MalformedRecord


@dataclass(frozen=True, slots=True)
class ScreenshotRecord:
    """A screenshot of a web service. Each job has at most one, and the image goes to object storage."""

    url: str
    host: str
    port: int
    png: bytes
    sha256: bytes
    width: int
    height: int


def parse_screenshot_record(raw: object) -> ScreenshotRecord:
    """Parse a record with a base64 `png` field. Only the image's header is validated."""
    if not isinstance(raw, Mapping):
        raise MalformedRecord("A record must be a JSON object.")
    png = _read_png(raw.get("png"))
    width, height = _read_png_size(png)
    url = Fields.from_raw({name: value for name, value in raw.items() if name != "png"}).url("url")
    return ScreenshotRecord(str(url), url.host, url.port, png, hashlib.sha256(png).digest(), width, height)


def _read_png(value: object) -> bytes:
    if not isinstance(value, str) or not value or len(value) > MAX_PNG_BYTES * 4 // 3 + 4:
        raise MalformedRecord(f"Field 'png' must be base64 of at most {MAX_PNG_BYTES} bytes.")
    try:
        return base64.b64decode(value, validate=True)
    except ValueError as error:
        raise MalformedRecord("Field 'png' is not valid base64.") from error


def _read_png_size(png: bytes) -> tuple[int, int]:
    head = png[len(_PNG_SIGNATURE) : len(_PNG_SIGNATURE) + _PNG_HEADER.size]
    if not png.startswith(_PNG_SIGNATURE) or len(head) < _PNG_HEADER.size:
        raise MalformedRecord("Field 'png' is not a PNG image.")
    length, kind, width, height = _PNG_HEADER.unpack(head)
    if (length, kind) != (13, b"IHDR") or not (0 < width <= MAX_PNG_SIDE and 0 < height <= MAX_PNG_SIDE):
        raise MalformedRecord("Field 'png' has an invalid header or dimensions.")
    return width, height
