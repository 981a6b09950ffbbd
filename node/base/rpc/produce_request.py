"""Decodes and forwards produce requests without copying large batches.

The protobuf library copies a batch twice, into the message and out of it. For a large batch, that
costs more than all other work on it, and holds its memory until the call ends. Such a batch is
therefore sliced from the received bytes, and the library parses only the rest. It is forwarded
beside its request likewise.
"""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import DecodeError

from cluster.buffers import Buffer, Buffers
from node.base.records.ingest import Ingested
from node.base.records.wire_fields import field_head, fields_of
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire
from quorumq.v1.admin_pb2 import KEY_HASH_UNSPECIFIED, KeyHash

_SLICED_BYTES_MIN = 32 << 10
# These limit a large request apart from its batch. A valid one has fewer than ten fields, and a
# loop over millions of them would block the event loop.
_FIELDS_MAX = 64
_REST_BYTES_MAX = _SLICED_BYTES_MIN
_BATCH = 4  # field of ProduceRequest
_PRODUCE = 1  # field of ProduceStreamRequest and ForwardedProduce


class ReceivedProduce(NamedTuple):
    """Holds a request and its batch, if it has one. Callers must not use `request.batch`.
    ForwardedProduce explains `leader_term`."""

    request: wire.ProduceRequest
    batch: bytes | memoryview | None
    leader_term: int = 0
    ingested: Ingested | None = None  # set if an adapter on this node has validated the batch
    key_hash: KeyHash = KEY_HASH_UNSPECIFIED  # splits the batch if the topic sets no hash


class LargeProduce(NamedTuple):
    """Stands for a ForwardedProduce whose batch is beside its request."""

    produce: wire.ProduceRequest
    batch: Buffer
    leader_term: int

    def SerializeToString(self) -> Buffers:
        term = forward.ForwardedProduce(leader_term=self.leader_term).SerializeToString()
        request = self.produce.SerializeToString() + field_head(_BATCH, len(self.batch))
        size = len(request) + len(self.batch)
        return Buffers(term + field_head(_PRODUCE, size) + request, self.batch)


OutgoingProduce = forward.ForwardedProduce | LargeProduce


def received_call(data: bytes) -> ReceivedProduce:
    """Decodes the request of a unary call. Raises DecodeError."""
    if len(data) < _SLICED_BYTES_MIN:
        request = wire.ProduceRequest.FromString(data)
        return ReceivedProduce(request, request.batch if request.HasField("batch") else None)
    return _sliced(memoryview(data))


def received_message(data: bytes) -> ReceivedProduce:
    """Decodes a message of a client's or another node's stream. Raises DecodeError."""
    if len(data) < _SLICED_BYTES_MIN:
        message = forward.ForwardedProduce.FromString(data)
        request = message.produce
        batch = request.batch if request.HasField("batch") else None
        return ReceivedProduce(request, batch, message.leader_term)
    produce, rest = _without(memoryview(data), _PRODUCE)
    return _sliced(produce, forward.ForwardedProduce.FromString(rest).leader_term)


def _sliced(data: memoryview, leader_term: int = 0) -> ReceivedProduce:
    batch, rest = _without(data, _BATCH)
    return ReceivedProduce(wire.ProduceRequest.FromString(rest), batch, leader_term)


def _without(data: memoryview, wanted: int) -> tuple[memoryview, bytes]:
    """Returns the value of one field, which is empty if it is absent, and the other fields."""
    extracted = memoryview(b"")
    rest = []
    rest_bytes = 0
    for number, begin, value_at, end in fields_of(data):
        if number != wanted:
            rest.append(data[begin:end])
            rest_bytes += end - begin
            if len(rest) > _FIELDS_MAX or rest_bytes > _REST_BYTES_MAX:
                raise DecodeError(
                    f"more than {_FIELDS_MAX} fields or {_REST_BYTES_MAX} bytes beside field"
                    f" {wanted}, this is no request to produce"
                )
        elif extracted:
            raise DecodeError(f"field {wanted} comes twice")
        else:
            extracted = data[value_at:end]
    return extracted, b"".join(rest)
