"""Encodings, line endings, separators and JSON records accepted by `quorumq produce`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.cli.framework.failures import CommandFailed
from node.cli.messages.lines import LINE_BYTES_MAX, as_utf8, lines
from node.cli.messages.produce_input import parse_record, parse_separator

WIDE = ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
TEXT = ["key\tcafé", "", "key\t上😀\u2028end"]
EXPECTED = [line.encode() for line in TEXT]


async def read(
    directory: Path, content: bytes, *options: str, allows_nul: bool = False
) -> list[bytes]:
    (path := directory / "input").write_bytes(content)
    return [line async for line in lines(str(path), *options, allows_nul=allows_nul)]


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", *WIDE])
async def test_concatenated_marked_files(tmp_path: Path, encoding: str, ending: str) -> None:
    content = ("\ufeff" + ending.join(TEXT) + ending).encode(encoding)
    assert await read(tmp_path, content * 3_000, "text", encoding) == EXPECTED * 3_000


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", WIDE)
async def test_wide_text_needs_an_encoding(tmp_path: Path, encoding: str, mark: str) -> None:
    content = (mark + "\n".join(TEXT)).encode(encoding)
    with pytest.raises(CommandFailed, match=r"/input .* --encoding utf-16"):
        await read(tmp_path, content)
    assert await read(tmp_path, content, "text", encoding) == EXPECTED


@pytest.mark.parametrize(
    ("written", "given", "cause"),
    [
        ("utf-8-sig", "cp1252", "byte order mark"),
        ("utf-16", "cp1252", "byte order mark"),
        ("utf-32", "utf-16", "byte order mark"),
        ("utf-16-le", "cp1252", "NUL"),
        ("utf-32-le", "utf-16-le", "NUL"),
        ("utf-16-le", "utf-16", "not valid utf-16"),
    ],
)
async def test_a_wrong_encoding_is_refused(
    tmp_path: Path, written: str, given: str, cause: str
) -> None:
    with pytest.raises(CommandFailed, match=cause):
        await read(tmp_path, "café\n".encode(written), "text", given)


@pytest.mark.parametrize("size", [1, 3, 100])
async def test_text_before_an_invalid_character_is_delivered(size: int) -> None:
    content, received = "\ufeffa😀\n\udc00b".encode("utf-16-le", "surrogatepass"), bytearray()

    async def chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(content), size):
            yield content[start : start + size]

    async def convert() -> None:
        async for chunk in as_utf8(chunks(), "the input", "utf-16"):
            received.extend(chunk)

    with pytest.raises(CommandFailed, match="not valid utf-16"):
        await convert()
    assert received.decode("utf-8-sig") == "a😀\n"


@pytest.mark.longer
async def test_a_cr_file_may_exceed_the_line_limit(tmp_path: Path) -> None:
    expected = [b"x" * (LINE_BYTES_MAX // 4)] * 6
    assert await read(tmp_path, b"\r".join(expected)) == expected


async def test_data_bytes_are_preserved(tmp_path: Path) -> None:
    assert await read(tmp_path, b"a\rb\n\xe9") == [b"a\rb", b"\xe9"]
    assert await read(tmp_path, b"k\0v\nl\0w\n", allows_nul=True) == [b"k\0v", b"l\0w"]
    assert (await read(tmp_path, b"a\n" * 4_096 + b"k\0v"))[-1] == b"k\0v"
    raw = [b"\xff\xfea\r", b"\xef\xbb\xbfb\r"]
    assert await read(tmp_path, b"\n".join(raw), "raw") == raw


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (r"\t", b"\t"),
        (r"\0", b"\0"),
        (r"\001\xfe", b"\x01\xfe"),
        (r"→\u00a7", "→§".encode()),
        (r"\\t", b"\\t"),
        ("\\", b"\\"),
    ],
)
def test_separator_escapes(text: str, expected: bytes) -> None:
    assert parse_separator(text) == expected


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"[", "one JSON object per line"),
        (b"[]", "one JSON object per line"),
        (b'{"value": "\xe9"}', "--encoding"),
        (b'{"order": 1}', "unknown field 'order'"),
        (b'{"key": "k"}', "'value' is missing"),
        (b'{"value": {}}', "'value' must be a string"),
        (b'{"value_base64": "!"}', "not valid base64"),
        (b'{"value": "", "value_base64": ""}', "cannot both be set"),
        (b'{"value": "", "priority": true}', "'priority' must be an integer"),
        (b'{"value": "", "headers": [1]}', "each header must be an object"),
        (b'{"value": "", "headers": {"h": []}}', "cannot be an array"),
    ],
)
def test_invalid_json_records_name_the_cause(line: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_record(line)


def test_json_integers_may_have_a_decimal_point() -> None:
    assert repr(parse_record(b'{"value": "", "priority": 3.0}').options.priority) == "3"
