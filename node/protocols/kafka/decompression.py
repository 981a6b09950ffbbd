"""Decompresses the records of a Kafka batch without ever exceeding a limit."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from enum import IntEnum

import cramjam
import zstandard

from node.protocols.kafka.errors import KafkaCode, KafkaRefused

# Java's snappy streams have this magic number, two version numbers, and then sized blocks.
_XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER_BYTES = 16
# Each gzip member or snappy block costs a Python call. Real ones hold at least a kilobyte.
_BLOCKS_MAX = 20_000
_GZIP_MEMBERS_MAX = 16
_GZIP_WINDOW = 16 + zlib.MAX_WBITS
# A streaming compressor at the highest level declares this window. Unused parts cost no memory.
_ZSTD_WINDOW_BYTES_MAX = 1 << 27
_STEP_BYTES = 128 << 10
_LZ4_BUFFER_FULL = "failed to write whole buffer"


class KafkaCodec(IntEnum):
    """Names the values of the lowest three attribute bits of a batch."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


def decompress(codec: int, data: memoryview, bytes_max: int) -> bytes | memoryview:
    """Returns at most `bytes_max` bytes. Raises KafkaRefused."""
    if (function := _FUNCTIONS.get(codec)) is None:
        raise KafkaRefused(KafkaCode.INVALID_RECORD, f"compression type {codec} is unknown")
    try:
        result = function(data, bytes_max)
    except (ValueError, zlib.error, zstandard.ZstdError, cramjam.DecompressionError) as error:
        text = f"the {KafkaCodec(codec).name.lower()} data is invalid: {error}"
        raise KafkaRefused(KafkaCode.INVALID_RECORD, text) from error
    if len(result) > bytes_max:
        raise _too_large()
    return result


def _gzip(data: memoryview, bytes_max: int) -> bytes:
    result = b""
    for _ in range(_GZIP_MEMBERS_MAX):
        stream = zlib.decompressobj(_GZIP_WINDOW)
        result += stream.decompress(data, bytes_max + 1 - len(result))
        if len(result) > bytes_max:
            raise _too_large()
        if not stream.eof:
            raise ValueError("it is truncated")
        if not (data := memoryview(stream.unused_data)):
            return result
    raise ValueError("it has too many members")


def _snappy(data: memoryview, bytes_max: int) -> bytes:
    if data[: len(_XERIAL_MAGIC)] != _XERIAL_MAGIC:
        return _snappy_block(data, bytes_max)
    blocks: list[bytes] = []
    at = _XERIAL_HEADER_BYTES
    while at < len(data):
        end = at + 4 + int.from_bytes(data[at : at + 4])
        if end > len(data) or len(blocks) == _BLOCKS_MAX:
            raise ValueError("it is truncated, or has too many blocks")
        blocks.append(_snappy_block(data[at + 4 : end], bytes_max))
        bytes_max -= len(blocks[-1])
        at = end
    return b"".join(blocks)


def _snappy_block(data: memoryview, bytes_max: int) -> bytes:
    if not data:
        raise ValueError("a block is empty")
    if cramjam.snappy.decompress_raw_len(data) > bytes_max:
        raise _too_large()
    return bytes(cramjam.snappy.decompress_raw(data))


def _lz4(data: memoryview, bytes_max: int) -> memoryview:
    """A frame need not state its size, so the buffer grows until the content fits."""
    size = max(_STEP_BYTES, 4 * len(data))
    while True:
        buffer = bytearray(min(size, bytes_max))
        try:
            return memoryview(buffer)[: cramjam.lz4.decompress_into(data, buffer)]
        except cramjam.DecompressionError as error:
            if _LZ4_BUFFER_FULL not in str(error):
                raise
        if size >= bytes_max:
            raise _too_large()
        size *= 4


def _zstd(data: memoryview, bytes_max: int) -> bytes:
    decompressor = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES_MAX)
    parts, size = [], 0
    with decompressor.stream_reader(data, read_across_frames=True) as reader:
        while size <= bytes_max and (part := reader.read(_STEP_BYTES)):
            parts.append(part)
            size += len(part)
    return b"".join(parts)


def _too_large() -> KafkaRefused:
    text = "the uncompressed batch exceeds the topic's batch_bytes_max: send smaller batches"
    return KafkaRefused(KafkaCode.MESSAGE_TOO_LARGE, text)


_FUNCTIONS: dict[int, Callable[[memoryview, int], bytes | memoryview]] = {
    KafkaCodec.NONE: lambda data, _bytes_max: data,
    KafkaCodec.GZIP: _gzip,
    KafkaCodec.SNAPPY: _snappy,
    KafkaCodec.LZ4: _lz4,
    KafkaCodec.ZSTD: _zstd,
}
