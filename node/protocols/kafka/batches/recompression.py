"""Compresses fetched batches with the codec that their producer chose.

Batches are stored as zstd, but a consumer may have only the library for its producer's codec.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from aiokafka.codec import gzip_encode, lz4_encode, snappy_encode, zstd_encode

from node.protocols.kafka.batches.decompression import KafkaCodec

# Compressing more than this in one call would stall the event loop.
COMPRESSED_BYTES_MAX = 2 << 20

_FUNCTIONS: dict[int, Callable[[bytes], bytes]] = {
    KafkaCodec.GZIP: partial(gzip_encode, compresslevel=1),
    KafkaCodec.SNAPPY: partial(snappy_encode, xerial_compatible=False),
    KafkaCodec.LZ4: partial(lz4_encode, level=0),
    KafkaCodec.ZSTD: partial(zstd_encode, level=1),
}


def recompress(codec: int, records: memoryview) -> tuple[int, bytes | memoryview]:
    """Returns the codec that was used and the result. Records that do not shrink stay plain."""
    if codec in _FUNCTIONS and len(records) <= COMPRESSED_BYTES_MAX:
        compressed = bytes(_FUNCTIONS[codec](bytes(records)))
        if len(compressed) < len(records):
            return codec, compressed
    return KafkaCodec.NONE, records
