"""Reads RocksDB's table and blob files, and skips their damaged parts.

RocksDB itself stops at the first bad block, and its repair discards whole tables and all blobs.
This module knows only the format that storage/engine_options.py selects: block-based tables of
version 6 with XXH3 checksums and LZ4, and uncompressed blobs.

    data blocks | other blocks, such as the index and the range deletions | metaindex | footer

The footer locates the metaindex, which locates the index, which locates the data blocks. A *handle*
is the offset and the size of a block's content. The layouts are:

    block          content, possibly compressed | compression type u8 | checksum u32
    content        entries | the offset of each restart point, u32 | their count u32
    entry          shared key bytes, other key bytes, value bytes (varints) | rest of key | value
    index entry    0 | key bytes (varint) | key | handle
    key            user's key | kind u8 | sequence number, 7 bytes
    blob location  type u8 | file number (varint) | handle
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import cramjam

from node.store.salvage.checksums import Damage, block_checksum

# RocksDB's numbers for the kinds of write.
DELETION = 0x0
VALUE = 0x1
RANGE_DELETION = 0xF
BLOB = 0x11

_FOOTER = struct.Struct("<9xII36x")  # the base of the checksums, the size of the metaindex
_U32 = struct.Struct("<I")
_TRAILER_BYTES = 5  # the compression type and the checksum
_PLAIN = 0
_LZ4 = 4
_LZ4_RATIO_MAX = 256  # LZ4 cannot compress more, so a larger size is damaged.
_TYPE_BYTE = re.compile(b"[\x00\x04]")  # either compression type, which may end a block
_DATA_BLOCK_BYTES_MAX = 32 << 10  # The nominal 16 KiB are exceeded by at most one row.
# EINVAL results from a negative offset, and EBADMSG from a file system's own checksums.
_DAMAGE_ERRNOS = (errno.ENOENT, errno.EIO, errno.EINVAL, errno.EBADMSG)
_MALFORMED = (ValueError, IndexError, struct.error, cramjam.DecompressionError)


class Version(NamedTuple):
    """One write of a key. Versions sort by key, and then from the newest to the oldest.

    The value of a range deletion is the end of its range, and that of a blob is its location.
    """

    key: bytes
    negated_sequence: int
    kind: int
    value: bytes


class Table:
    """Reads one table file. It keeps no file open, because there may be thousands."""

    def __init__(self, path: Path, damage: Damage) -> None:
        self._path = path
        self._damage = damage
        self._checksum_base = 0
        self._data_blocks: list[tuple[int, int]] = []  # offset and size
        self.range_deletions: list[Version] = []
        try:
            self._read_index()
        except (*_MALFORMED, KeyError):
            damage.note(path, "the end of the file is damaged or missing")
            self._data_blocks = self._data_blocks or list(self._find_data_blocks())

    def versions(self) -> Iterator[Version]:
        for handle in self._data_blocks:
            try:
                yield from _versions(self._block(*handle, self._damage))
            except _MALFORMED:
                self._damage.note(self._path, "a block is lost")

    def last_versions(self) -> Iterator[Version]:
        """Yields the readable versions in the last two blocks, without reporting damage."""
        for handle in self._data_blocks[-2:]:
            with contextlib.suppress(*_MALFORMED):
                yield from _versions(self._block(*handle, Damage()))

    def _read_index(self) -> None:
        footer_offset = self._path.stat().st_size - _FOOTER.size
        footer = read_at(self._path, footer_offset, _FOOTER.size)
        self._checksum_base, size = _FOOTER.unpack(footer)
        metaindex = self._block(footer_offset - _TRAILER_BYTES - size, size, self._damage)
        handles: dict[bytes, tuple[int, int]] = {}
        for name, value in _pairs(metaindex):
            handles[name], _ = _handle(value, 0)
        index = self._block(*handles[b"rocksdb.index"], self._damage)
        at = 0
        entries_end = _entries_end(index)
        while at < entries_end:
            key_bytes, at = varint(index, at + 1)  # skips the entry's leading 0
            handle, at = _handle(index, at + key_bytes)
            self._data_blocks.append(handle)
        if (deletions := handles.get(b"rocksdb.range_del")) is not None:
            self.range_deletions = _versions(self._block(*deletions, self._damage))

    def _find_data_blocks(self) -> Iterator[tuple[int, int]]:
        """Finds the blocks of a table without an index, by trying each possible end."""
        offset = 0
        while True:
            window = read_at(self._path, offset, _DATA_BLOCK_BYTES_MAX)
            end = _first_block_end(window)
            if end is None:
                return
            if not offset:  # The footer is lost, so the first block must supply the base.
                stored = _U32.unpack_from(window, end)[0]
                self._checksum_base = (stored - block_checksum(window[:end])) & 0xFFFFFFFF
            size = end - 1  # without the compression type
            yield offset, size
            offset += size + _TRAILER_BYTES

    def _block(self, offset: int, size: int, damage: Damage) -> bytes:
        """Returns the uncompressed content of a block. Raises one of _MALFORMED."""
        data = read_at(self._path, offset, size + _TRAILER_BYTES)
        stored = _U32.unpack_from(data, size + 1)[0]
        # RocksDB mixes the file and the offset into the checksum, to detect a misplaced block.
        modifier = self._checksum_base ^ ((offset + (offset >> 32)) & 0xFFFFFFFF)
        block = damage.checked_block(self._path, data[: size + 1], stored, modifier)
        if block is None:
            raise ValueError("the checksum is wrong")
        return _uncompressed(block)


def read_blob(directory: Path, version: Version, damage: Damage) -> bytes | None:
    """Returns the value that a version of the kind BLOB refers to, or None if it is lost."""
    number, at = varint(version.value, 1)
    (offset, size), _ = _handle(version.value, at)
    path = directory / f"{number:06}.blob"
    key = version.key
    # The key and the CRC of both precede the value.
    record_bytes = _U32.size + len(key) + size
    record = read_at(path, offset - len(key) - _U32.size, record_bytes)
    data = None
    if len(record) == record_bytes:
        (stored_crc,) = _U32.unpack_from(record)
        data = damage.checked_record(path, record[_U32.size :], stored_crc)
    if data is None:
        damage.note(path, "a value is lost")
        return None
    return data[len(key) :]


def read_at(path: Path, offset: int, size: int) -> bytes:
    """Returns fewer bytes, or none, if the file is too short, missing or unreadable there."""
    try:
        with path.open("rb") as file:
            size = min(size, file.seek(0, os.SEEK_END))  # A damaged size may be enormous.
            file.seek(offset)
            return file.read(size)
    except OSError as error:
        if error.errno not in _DAMAGE_ERRNOS:
            raise
        return b""


def varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns a number and the position after it. Raises IndexError."""
    number = 0
    shift = 0
    while (byte := data[at]) & 0x80:
        number |= (byte & 0x7F) << shift
        shift += 7
        at += 1
    return number | (byte << shift), at + 1


def _handle(data: bytes, at: int) -> tuple[tuple[int, int], int]:
    offset, at = varint(data, at)
    size, at = varint(data, at)
    return (offset, size), at


def _uncompressed(block: bytes) -> bytes:
    """Returns the content of a block that is given without its checksum."""
    compression = block[-1]
    if compression == _PLAIN:
        return block[:-1]
    size, at = varint(block, 0)
    if compression != _LZ4 or size > _LZ4_RATIO_MAX * len(block):
        raise ValueError("not an LZ4 block")
    content = bytearray(size)
    if cramjam.lz4.decompress_block_into(block[at:-1], content, output_len=size) != size:
        raise ValueError("the block is incomplete")
    return bytes(content)


def _entries_end(content: bytes) -> int:
    """Returns where a block's entries end. They are followed by the offsets of its restart points,
    the first of which is always 0, and by their count."""
    count: int = _U32.unpack_from(content, len(content) - _U32.size)[0]
    end = len(content) - (count + 1) * _U32.size
    if not count or end < 0 or _U32.unpack_from(content, end)[0]:
        raise ValueError("the block has no restart points")
    return end


def _pairs(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields a block's keys and values. Each key omits the prefix that it shares with the last."""
    at = 0
    end = _entries_end(content)
    key = b""
    while at < end:
        shared_bytes, at = varint(content, at)
        suffix_bytes, at = varint(content, at)
        value_bytes, at = varint(content, at)
        key = key[:shared_bytes] + content[at : at + suffix_bytes]
        at += suffix_bytes + value_bytes
        yield key, content[at - value_bytes : at]
    if at != end:
        raise ValueError("the last entry is cut short")


def _versions(content: bytes) -> list[Version]:
    """Splits each key from its suffix, which holds the kind and the sequence number."""
    return [
        Version(key[:-8], -int.from_bytes(key[-7:], "little"), key[-8], value)
        for key, value in _pairs(content)
    ]


def _first_block_end(window: bytes) -> int | None:
    """Returns the position of the checksum of the data block with which `window` begins."""
    for candidate in _TYPE_BYTE.finditer(window, 1, len(window) - _U32.size):
        if _is_data_block(window, candidate.end()):
            return candidate.end()
    return None


def _is_data_block(window: bytes, end: int) -> bool:
    if window[end - 1] == _PLAIN and window[end - 3 : end - 1] != b"\0\0":
        return False  # A plain block ends with its count of restart points, whose high bytes are 0.
    try:
        return bool(_versions(_uncompressed(window[:end])))
    except _MALFORMED:
        return False
