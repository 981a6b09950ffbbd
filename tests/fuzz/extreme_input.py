"""Feeds oversized, deeply nested and highly compressed input to the parsers under a memory limit.

`python -m tests.fuzz.extreme_input` prints the outcome of each case as a line of JSON. The limit
is set once all input exists, so it applies to what the parsers allocate.
"""

from __future__ import annotations

import json
import resource
import struct
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import zstandard

from cluster.frames import Frames
from cluster.identity import decode_hello
from cluster.wire import decode_chunk, decode_stream_request
from node.api.auth.credentials import parse_authorization
from node.base.filters.cel import record_filter
from node.base.records.batches import split_by_partition
from node.base.records.ingest import BatchLimits, ingest
from node.base.work.steps import completed
from node.delivery.queue.receipts import subscription_of
from node.protocols.sqs.exchange import REQUEST_BYTES_MAX, SqsRequest
from node.protocols.sqs.protocol import parse_request
from quorumq.v1.records_pb2 import CODEC_ZSTD, RecordBatch
from tests.fuzz.protobuf_fields import DELIMITED, encode_field

MEMORY_BYTES_MAX = 64 << 20
# Parsing in linear time takes a small fraction of this, however busy the machine is.
CPU_SECONDS_MAX = 30
_LIMITS = BatchLimits()
_BATCH_BYTES = _LIMITS.batch_bytes_max - 100

Case = tuple[Callable[[], object], str]  # a call, and a part of the error that it must raise


def _nested_groups(depth: int) -> bytes:
    return b"\x7b" * depth + b"\x7c" * depth


def _field(number: int, value: bytes) -> bytes:
    return encode_field(number, DELIMITED, value)


def _zeros_frame(size: int, *, states_size: bool, window_log: int = 20) -> bytes:
    """Returns a zstd frame of run-length blocks, each of which expands 4 bytes to 128 KiB."""
    header = bytes((0xC0 if states_size else 0, (window_log - 10) << 3))
    header += struct.pack("<Q", size) if states_size else b""
    block, last = (((128 << 13) | 2 | is_last).to_bytes(4, "little") for is_last in (0, 1))
    return zstandard.FRAME_HEADER + header + block * ((size >> 17) - 1) + last


def _compressed(frame: bytes, announced_bytes: int) -> bytes:
    return RecordBatch(
        record_count=1, compressed=frame, codec=CODEC_ZSTD, uncompressed_bytes=announced_bytes
    ).SerializeToString()


def _produce(batch: bytes, *, has_partition: bool) -> None:
    parts = [batch]
    if not has_partition:
        shares = completed(
            split_by_partition(
                batch,
                partition_of=lambda key: zlib.crc32(key) % 2,
                keyless_partition=0,
                uncompressed_bytes_max=_LIMITS.batch_bytes_max,
            )
        )
        parts = [bytes(share.batch) for share in shares]
    for part in parts:
        ingest(part, _LIMITS, has_producer=False)


def _batch_cases() -> dict[str, Case]:
    stating, silent = (_zeros_frame(2 << 30, states_size=states) for states in (True, False))
    wide = _zeros_frame(1 << 20, states_size=False, window_log=31)
    batches = {
        "2 GiB, announced": (_compressed(stating, 2 << 30), "2147483648 bytes decompressed"),
        "2 GiB, stated by the frame": (_compressed(stating, 100), "the frame says 2147483648"),
        "2 GiB, concealed": (_compressed(silent, _BATCH_BYTES), "cannot decompress"),
        "a window of 2 GiB": (_compressed(wide, 100), "cannot decompress"),
    }
    pairs = _BATCH_BYTES // 2
    bodies = {
        "empty records": (b"\x0a\x00" * pairs, f"there are {pairs}"),
        "empty headers": (_field(1, b"\x22\x00" * pairs), f"has {pairs} headers"),
        "repeated subjects": (_field(1, b"\x2a\x00" * pairs), "more than one subject"),
        "packed timestamps": (_field(1, _field(3, bytes(2 * pairs))), "more than one timestamp"),
        "unknown fields": (_field(1, b"\x78\x00" * pairs), "this node does not know"),
        "a nested record": (_field(1, _nested_groups(pairs)), "MALFORMED_BATCH"),
        "a nested header": (_field(1, _field(4, _nested_groups(pairs))), "cannot be parsed"),
    }
    for name, (body, error) in bodies.items():
        batches[name] = (b"\x10\x01" + _field(4, body), error)
        batches[f"{name}, compressed"] = (_compressed(zstandard.compress(body), len(body)), error)
    return {
        f"batch {'with' if has_partition else 'without'} partition: {name}": (
            partial(_produce, batch, has_partition=has_partition),
            error,
        )
        for name, (batch, error) in batches.items()
        for has_partition in (True, False)
    }


def _receive(data: bytes) -> None:
    frames = Frames()
    frames.data_received(data)
    if frames.why_lost is not None:
        raise frames.why_lost


def _sqs_cases() -> dict[str, Case]:
    def case(target: str, body: bytes, error: str) -> Case:
        return partial(
            completed, parse_request(SqsRequest("POST", "/", "", target, "", body, ""))
        ), error

    send, size = "AmazonSQS.SendMessage", REQUEST_BYTES_MAX - 100
    return {
        "SQS: nested JSON": case(send, b"[" * size, "more than 10000 values"),
        "SQS: nested JSON within the count": case(send, b"[" * 9_000, "not valid JSON"),
        "SQS: empty lists": case(send, b"[" + b"[]," * (size // 3) + b"0]", "more than 10000"),
        "SQS: empty strings": case(send, b"[" + b'"",' * (size // 3) + b"0]", "more than 10000"),
        "SQS: empty fields": case("", b"a&" * (size // 2), "more than 2000 parameters"),
        "SQS: nested field": case("", b"a." * (size // 2), "MissingAction"),
        "SQS: escapes": case("", b"a=" + b"%41" * (size // 3) + b"%", "not URL-encoded"),
    }


def cases() -> dict[str, Case]:
    nested, long = _nested_groups(500_000), "a" * 2_000_000
    largest = struct.pack("<III", 0xFFFFFFFF, 0, 0)
    return {
        **_batch_cases(),
        **_sqs_cases(),
        "frame of 4 GiB": (partial(_receive, largest), "a frame of 4294967295 bytes"),
        "nested hello": (partial(decode_hello, nested), "no hello"),
        "nested envelope": (partial(decode_stream_request, nested), "not a StreamRequest"),
        "nested catch-up": (partial(decode_chunk, nested), "not a catch-up chunk"),
        "4 billion voters": (
            partial(decode_chunk, _field(1, _field(3, b"\1\xff\xff\xff\xff"))),
            "not a configuration",
        ),
        "nested brackets": (partial(record_filter, "(" * 498 + "key" + ")" * 498), "more than 20"),
        "nested negations": (partial(record_filter, "!" * 997 + "key"), "more than 20"),
        "endless string": (partial(record_filter, '"' + "\\\\" * 499), "does not end"),
        "long receipt": (partial(subscription_of, long, "receipt"), "invalid receipt"),
        "long header": (partial(parse_authorization, f"Basic {long}"), "more than 16000 bytes"),
    }


def main() -> None:
    calls = cases()
    mapped_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (mapped_bytes + MEMORY_BYTES_MAX,) * 2)
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_SECONDS_MAX,) * 2)
    for name, (call, expected) in calls.items():
        try:
            call()
        except Exception as error:
            outcome = f"{type(error).__name__}: {error}"
        else:
            outcome = "accepted"
        print(json.dumps({"case": name, "expected": expected, "outcome": outcome}), flush=True)


if __name__ == "__main__":
    main()
