"""Reads the lines of a file or of standard input as UTF-8, without blocking on a pipe.

`lines` chains generators of byte chunks: they read the input, convert its encoding, convert CR line
endings, and split it.
"""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import os
import re
import stat
import sys
from collections.abc import AsyncIterator
from typing import BinaryIO

import click

from node.cli.framework import failures

LINE_BYTES_MAX = 16 << 20  # No topic accepts a larger record.
_JSON_LINE_BYTES_MAX = 7 * LINE_BYTES_MAX  # JSON escapes a control character as six bytes.
_CHUNK_BYTES = 1 << 16

_BYTE_ORDER_MARK = re.compile(rb"\xef\xbb\xbf|\xff\xfe(?:\0\0)?|(?:\0\0)?\xfe\xff")
_CHECKED_BYTES = 4096


def lines(
    path: str, input_format: str = "text", encoding: str | None = None, *, allows_nul: bool = False
) -> AsyncIterator[bytes]:
    """Returns the lines of a file, or of standard input for "-", without their line endings.

    Raw input is only split at LF. Other input is converted from `encoding`, if one is given, and
    loses its byte order marks. Its lines end in LF or CRLF, or in CR if there is no LF. Raises
    CommandFailed immediately if the file cannot be opened, and during iteration if a line cannot
    be read.
    """
    chunks = _chunks_of_input() if path == "-" else _chunks_of_file(_opened(path))
    if input_format == "raw":
        return _split(chunks, LINE_BYTES_MAX, is_raw=True)
    source = "the input" if path == "-" else path
    chunks = _with_checked_start(chunks, source, encoding or "utf-8", allows_nul=allows_nul)
    if encoding is not None:
        chunks = as_utf8(chunks, source, encoding)
    bytes_max = _JSON_LINE_BYTES_MAX if input_format == "jsonl" else LINE_BYTES_MAX
    return _split(_with_lf_endings(chunks), bytes_max, is_raw=False)


def _opened(path: str) -> BinaryIO:
    try:
        return open(path, "rb")
    except OSError as error:
        raise failures.CommandFailed("USAGE", f"cannot read {path}: {error.strerror}") from error


async def _with_lf_endings(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Converts CR to LF if the input has no LF within the maximum length of a line."""
    head = bytearray()
    async for chunk in chunks:
        head += chunk
        if b"\n" in chunk or len(head) > LINE_BYTES_MAX:
            break
    uses_cr = b"\n" not in head and b"\r" in head
    yield bytes(head.replace(b"\r", b"\n") if uses_cr else head)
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
            *whole, unfinished = bytes(rest).split(b"\n")
            rest[:] = unfinished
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
    mode = os.fstat(file.fileno()).st_mode
    can_block = stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or file.isatty()
    if not can_block:
        async for chunk in _chunks_of_file(file):
            yield chunk
        return
    reader = asyncio.StreamReader(limit=_CHUNK_BYTES)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), file)
    while chunk := await reader.read(_CHUNK_BYTES):
        yield chunk


def _check_encoding(ctx: click.Context, param: click.Parameter, name: str | None) -> str | None:
    """Validates the --encoding option."""
    if name is not None:
        try:
            "a".encode(name)
        except LookupError, UnicodeError:
            raise click.BadParameter(f"{name!r} is not a known text encoding") from None
    return name


encoding_option = click.option(
    "--encoding",
    callback=_check_encoding,
    help="Convert the input from this encoding, such as utf-16 or cp1252, to UTF-8.",
)


async def _with_checked_start(
    chunks: AsyncIterator[bytes], source: str, encoding: str, *, allows_nul: bool
) -> AsyncIterator[bytes]:
    """Refuses text that is evidently in another encoding, although it might decode without error.

    For example, UTF-16 without a byte order mark is often valid UTF-8 that is full of NULs.
    """
    first = await anext(chunks, b"")
    mark = _BYTE_ORDER_MARK.match(first)
    if mark and mark[0].decode(encoding, "replace") not in ("", "\ufeff"):
        raise failures.bad_input(
            f"{source} begins with a byte order mark that is not {encoding}; give its encoding,"
            " such as --encoding utf-16, or use --input raw to keep its bytes"
        )
    if not allows_nul and "\0" in first[:_CHECKED_BYTES].decode(encoding, "replace"):
        raise failures.bad_input(
            f"{source} contains NUL, so it is not {encoding} text; give its encoding,"
            " such as --encoding utf-16-le, or use --input raw to keep its bytes"
        )
    yield first
    async for chunk in chunks:
        yield chunk


async def as_utf8(chunks: AsyncIterator[bytes], source: str, encoding: str) -> AsyncIterator[bytes]:
    """Converts from `encoding`. Raises CommandFailed after the last valid character."""
    decoder = codecs.getincrementaldecoder(encoding)()
    while True:
        chunk = await anext(chunks, b"")
        _, flags = decoder.getstate()
        try:
            yield decoder.decode(chunk, final=not chunk).encode()
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                # Pass on the valid part of the chunk, so that the error names the right line.
                decoder.setstate((b"", flags))  # `error.object` includes the buffered bytes.
                with contextlib.suppress(UnicodeError):  # utf-16 also demands a byte order mark.
                    yield decoder.decode(error.object[: error.start]).encode()
            raise failures.bad_input(
                f"{source} is not valid {encoding}; check --encoding, or use --input raw"
            ) from error
        if not chunk:  # An empty chunk is the end of the input, and has flushed the decoder.
            return
