"""A node that encodes and parses deliveries with the protobuf library, as release 0.6 does, works
with one that passes their batches beside them."""

import pytest
from google.protobuf.message import DecodeError

from cluster.buffers import VIEW_BYTES_MIN
from node.base.rpc.large_delivery import LargeDelivery, decode_link_response
from node.v1 import wire_pb2 as wire
from node.v1.consume_pb2 import ConsumeLinkResponse

BATCH = b"x" * VIEW_BYTES_MIN


def delivery(**fields):
    return wire.Delivery(lease_id=7, ranges=[wire.DeliveryRange(first=3, last=4)], **fields)


def encoded(**fields):
    return bytes(LargeDelivery(delivery(**fields), memoryview(BATCH)).SerializeToString())


def test_the_library_parses_a_large_delivery():
    parsed = ConsumeLinkResponse.FromString(encoded(partition=2))
    assert parsed == ConsumeLinkResponse(delivery=delivery(partition=2, batch=BATCH))


def test_a_received_batch_is_a_view_of_its_frame():
    data = encoded(partition=2)
    received = decode_link_response(memoryview(data))
    assert received == (delivery(partition=2), BATCH)
    assert received.batch.obj is data


@pytest.mark.parametrize("fields", [{}, {"next_offset": 5}], ids=["batch first", "batch later"])
def test_a_delivery_that_the_library_encoded_arrives_whole(fields):
    sent = delivery(batch=BATCH, **fields)
    data = ConsumeLinkResponse(delivery=sent).SerializeToString()
    received = decode_link_response(memoryview(data))
    assert (received.delivery if fields else received.joined()) == sent


def test_a_truncated_delivery_is_refused():
    with pytest.raises(DecodeError):
        decode_link_response(memoryview(encoded())[:-1])
