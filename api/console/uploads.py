"""Reading of forms that include a file."""

import asyncio
import codecs
import shutil
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path
from typing import IO, Final

from fastapi import Request
from python_multipart.exceptions import FormParserError
from starlette.formparsers import MultiPartException, MultiPartParser

from api.console.forms import invalid_fields
from runlane.core.errors import Refused

_CHUNK_BYTES: Final = 256 * 1024
_MAX_FIELDS: Final = 20
_MAX_FIELD_BYTES: Final = 8 * 1024


async def read_upload(request: Request) -> dict[str, list[str]]:
    """Return the fields of a multipart form with one file, whose field has the file's name as its value.

    The file `request.state.body_path` holds the whole form before the call, and only the uploaded content
    after it, as it does in an upload to the REST API.
    """
    path: Path = request.state.body_path
    parser = MultiPartParser(
        request.headers, _read(path), max_files=1, max_fields=_MAX_FIELDS, max_part_size=_MAX_FIELD_BYTES
    )
    try:
        form = await parser.parse()
    except (MultiPartException, FormParserError) as error:
        raise Refused(
            "The upload is malformed. Send one file with the form.", code="request.malformed"
        ) from error
    values = {}
    try:
        for name, value in form.items():
            if isinstance(value, str):
                values[name] = [value]
            else:
                values[name], request.state.has_file = [value.filename or ""], bool(value.filename)
                await asyncio.to_thread(_write, value.file, path)
    finally:
        await form.close()
    return values


async def require_content(request: Request) -> None:
    """Raise `Invalid` if the uploaded file is blank. Only a script has a reason to send one."""
    async with aclosing(_read(request.state.body_path)) as chunks:
        async for chunk in chunks:
            if chunk.removeprefix(codecs.BOM_UTF8).strip():
                return
    raise invalid_fields({"file": "The file is empty. Choose another one."})


async def _read(path: Path) -> AsyncGenerator[bytes]:
    with path.open("rb") as body:
        while chunk := await asyncio.to_thread(body.read, _CHUNK_BYTES):
            yield chunk


def _write(source: IO[bytes], path: Path) -> None:
    with path.open("wb") as target:
        shutil.copyfileobj(source, target)
