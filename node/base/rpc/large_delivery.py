"""Passes the batch of a large delivery beside its message, and over a link between two nodes.

The protobuf library copies a batch into a message, twice to encode it, once to parse it and again
at each access. The encoding here is an ordinary ConsumeLinkResponse whose first field is the batch,
so that a receiver can slice it from its frame. Any other order of fields is parsed as usual.
"""

from __future__ import annotations

from typing import NamedTuple

from cluster.buffers import VIEW_BYTES_MIN, Buffer, Buffers
from node.base.records.wire_fields import field_head, split_field
from node.v1 import wire_pb2 as wire
from node.v1.consume_pb2 import ConsumeLinkResponse

_DELIVERY = ConsumeLinkResponse.DELIVERY_FIELD_NUMBER
_BATCH = wire.Delivery.BATCH_FIELD_NUMBER


class LargeDelivery(NamedTuple):
    """Holds a delivery whose own `batch` field is empty, and its batch."""

    delivery: wire.Delivery
    batch: Buffer

    def joined(self) -> wire.Delivery:
        """Copies the batch into the delivery, and returns that."""
        self.delivery.batch = bytes(self.batch)
        return self.delivery

    def SerializeToString(self) -> Buffers:
        """Encodes a ConsumeLinkResponse, like that message's own method."""
        batch_head = field_head(_BATCH, len(self.batch))
        rest = self.delivery.SerializeToString()
        size = len(batch_head) + len(self.batch) + len(rest)
        return Buffers(field_head(_DELIVERY, size) + batch_head, self.batch, rest)


LinkResponse = ConsumeLinkResponse | LargeDelivery


def decode_link_response(data: Buffer) -> LinkResponse:
    """Raises DecodeError."""
    if len(data) >= VIEW_BYTES_MIN:
        delivery, after = split_field(memoryview(data), _DELIVERY)
        batch, rest = split_field(delivery, _BATCH)
        if batch and not after:
            return LargeDelivery(wire.Delivery.FromString(bytes(rest)), batch)
    return ConsumeLinkResponse.FromString(data)  # type: ignore[arg-type] # It takes views.
