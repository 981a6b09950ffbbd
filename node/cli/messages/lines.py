"""The lines of a file or of standard input, for a program that must go on meanwhile."""

from __future__ import annotations

import asyncio
import codecs
import os
import stat
import sys
from collections.abc import AsyncIterator
from typing import BinaryIO

from node.cli.framework import failures
from node.cli.messages.text_encoding import as_utf8

LINE_BYTES_MAX = 16 << 20  # a larger record no topic takes
_JSON_LINE_BYTES_MAX = 7 * LINE_BYTES_MAX  # JSON escapes a control character as six bytes.
_CHUNK_BYTES = 1 << 16


def lines(
    path: str, input_format: str = "text", encoding: str | None = None
) -> AsyncIterator[bytes]:
    """Returns the lines of a file, or of standard input for "-", without their line endings.

    Raw input is only split at LF. Other input is converted to UTF-8 without byte order marks, and
    its lines end in LF or CRLF, or in CR if there is no LF. Raises CommandFailed immediately if
    the file cannot be opened, and during iteration if a line cannot be read.
    """
    chunks = _chunks_of_input() if path == "-" else _chunks_of_file(_opened(path))
    if input_format == "raw":
        return _split(chunks, LINE_BYTES_MAX, is_raw=True)
    bytes_max = _JSON_LINE_BYTES_MAX if input_format == "jsonl" else LINE_BYTES_MAX
    return _split(_with_lf_endings(as_utf8(chunks, encoding)), bytes_max, is_raw=False)


def _opened(path: str) -> BinaryIO:
    try:
        return open(path, "rb")
    except OSError as error:
        raise failures.CommandFailed("USAGE", f"cannot read {path}: {error.strerror}") from error


async def _with_lf_endings(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Converts CR to LF if the input has no LF within the maximum length of a line."""
    start = bytearray()
    async for chunk in chunks:
        start += chunk
        if b"\n" in chunk or len(start) > LINE_BYTES_MAX:
            break
    uses_cr = b"\n" not in start and b"\r" in start
    yield bytes(start.replace(b"\r", b"\n") if uses_cr else start)
    async for chunk in chunks:
        yield chunk.replace(b"\r", b"\n") if uses_cr else chunk


async def _split(
    chunks: AsyncIterator[bytes], bytes_max: int, *, is_raw: bool
) -> AsyncIterator[bytes]:
    # Any line can begin with a byte order mark, because files may have been concatenated.
    prefix, suffix = (b"", b"") if is_raw else (codecs.BOM_UTF8, b"\r")
    rest = bytearray()
    async for chunk in chunks:
        rest += chunk
        if b"\n" in chunk:
            *whole, rest[:] = bytes(rest).split(b"\n")
            for line in whole:
                yield line.removeprefix(prefix).removesuffix(suffix)
        if len(rest) > bytes_max:
            raise failures.CommandFailed("RECORD_TOO_LARGE", f"more than {bytes_max} bytes")
    if last := bytes(rest).removeprefix(prefix):
        yield last.removesuffix(suffix)


async def _chunks_of_file(file: BinaryIO) -> AsyncIterator[bytes]:
    with file:
        while chunk := _read(file):
            yield chunk


def _read(file: BinaryIO) -> bytes:
    try:
        return file.read(_CHUNK_BYTES)
    except OSError as error:
        text = f"the input cannot be read: {error.strerror}"
        raise failures.CommandFailed("INPUT_FAILED", text) from error


async def _chunks_of_input() -> AsyncIterator[bytes]:
    file = sys.stdin.buffer
    kind = os.fstat(file.fileno()).st_mode
    if not (stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind) or file.isatty()):
        async for chunk in _chunks_of_file(file):
            yield chunk
        return
    reader = asyncio.StreamReader(limit=_CHUNK_BYTES)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), file)
    while chunk := await reader.read(_CHUNK_BYTES):
        yield chunk
