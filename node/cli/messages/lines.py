"""Reads the lines of a file or of standard input as UTF-8, without blocking on a pipe.

`lines` chains generators of byte chunks: they read the input, convert its encoding, convert CR line
endings, and split it.
"""

from __future__ import annotations

import asyncio
import codecs
import os
import stat
import sys
from collections.abc import AsyncIterator
from typing import BinaryIO

import click

from node.cli.framework import failures

LINE_BYTES_MAX = 16 << 20  # No topic accepts a larger record.
_JSON_LINE_BYTES_MAX = 7 * LINE_BYTES_MAX  # JSON escapes a control character as six bytes.
_CHUNK_BYTES = 1 << 16

# UTF-32 comes first because its little-endian mark begins with that of UTF-16.
_BYTE_ORDER_MARKS = {
    "utf-32-le": codecs.BOM_UTF32_LE,
    "utf-32-be": codecs.BOM_UTF32_BE,
    "utf-16-le": codecs.BOM_UTF16_LE,
    "utf-16-be": codecs.BOM_UTF16_BE,
    "utf-8": codecs.BOM_UTF8,
}
_MARK_BYTES_MAX = 4
_SAMPLE_BYTES = 4096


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
        except (LookupError, UnicodeError):
            raise click.BadParameter(f"{name!r} is not a known text encoding") from None
    return name


encoding_option = click.option(
    "--encoding",
    callback=_check_encoding,
    help="Convert input that has no byte order mark from this encoding to UTF-8.",
)


async def as_utf8(chunks: AsyncIterator[bytes], encoding: str | None) -> AsyncIterator[bytes]:
    """Converts from `encoding`, or from the one that a byte order mark indicates.

    Other input passes through unchanged. Raises CommandFailed after the last valid character.
    """
    chunk = await _first_chunk(chunks)
    marked = _marked_encoding(chunk)
    if encoding is None and marked in (None, "utf-8"):
        _reject_unmarked_wide_text(chunk[:_SAMPLE_BYTES])
        yield chunk
        async for chunk in chunks:
            yield chunk
        return
    encoding = marked or encoding
    assert encoding is not None
    decoder = codecs.getincrementaldecoder(encoding)()
    while True:
        _, flags = decoder.getstate()
        try:
            yield decoder.decode(chunk, final=not chunk).encode()
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                # Pass on the valid part of the chunk, so that the error names the right line.
                decoder.setstate((b"", flags))  # `error.object` includes the buffered bytes.
                yield decoder.decode(error.object[: error.start]).encode()
            raise failures.bad_input(
                f"the input is not valid {encoding}; check --encoding, or use --input raw"
            ) from error
        if not chunk:  # An empty chunk is the end of the input, and has flushed the decoder.
            return
        chunk = await anext(chunks, b"")


async def _first_chunk(chunks: AsyncIterator[bytes]) -> bytes:
    """Reads enough to recognize a byte order mark."""
    chunk = b""
    # A short line from a terminal must not wait for more input.
    while len(chunk) < _MARK_BYTES_MAX and b"\n" not in chunk:
        more = await anext(chunks, b"")
        if not more:
            break
        chunk += more
    return chunk


def _marked_encoding(chunk: bytes) -> str | None:
    for encoding, mark in _BYTE_ORDER_MARKS.items():
        if chunk.startswith(mark):
            return encoding
    return None


def _reject_unmarked_wide_text(sample: bytes) -> None:
    """UTF-16 and UTF-32 without a mark could also be binary data, so the user has to choose."""
    if b"\0" not in sample:
        return
    for encoding in _BYTE_ORDER_MARKS:
        try:
            text = codecs.getincrementaldecoder(encoding)().decode(sample)
        except UnicodeDecodeError:
            continue
        has_controls = any(c < " " and c not in "\t\r\n" for c in text)
        is_mostly_ascii = sum(c.isascii() for c in text) > max(1, len(text) // 2)
        # In text of any script, most LF bytes decode to line breaks. In binary data, few do.
        has_wide_newlines = text.count("\n") > max(1, sample.count(b"\n") // 2)
        if not has_controls and (is_mostly_ascii or has_wide_newlines):
            raise failures.bad_input(
                f"the input looks like {encoding.upper()} without a byte order mark; use"
                f" --encoding {encoding} to convert it, or --input raw to keep its bytes"
            )
