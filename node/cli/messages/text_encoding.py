"""Detects the encoding of an input stream and converts the stream to UTF-8."""

from __future__ import annotations

import codecs
from collections.abc import AsyncIterator

import click

from node.cli.framework import failures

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
    chunk = b""
    # A short line from a terminal must not wait for more input.
    while len(chunk) < _MARK_BYTES_MAX and b"\n" not in chunk:
        if not (more := await anext(chunks, b"")):
            break
        chunk += more
    marked = next((name for name, bom in _BYTE_ORDER_MARKS.items() if chunk.startswith(bom)), None)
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
        state = decoder.getstate()
        try:
            yield decoder.decode(chunk, final=not chunk).encode()
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                decoder.setstate((b"", state[1]))
                yield decoder.decode(error.object[: error.start]).encode()
            raise failures.bad_input(
                f"the input is not valid {encoding}; check --encoding, or use --input raw"
            ) from error
        if not chunk:
            return
        chunk = await anext(chunks, b"")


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
        has_wide_newlines = text.count("\n") > max(1, sample.count(b"\n") // 2)
        if not has_controls and (is_mostly_ascii or has_wide_newlines):
            raise failures.bad_input(
                f"the input looks like {encoding.upper()} without a byte order mark; use"
                f" --encoding {encoding} to convert it, or --input raw to keep its bytes"
            )
