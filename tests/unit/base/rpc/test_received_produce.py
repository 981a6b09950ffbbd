"""Large produce requests are taken apart by hand: the same comes out as from the library."""

from __future__ import annotations

import contextlib

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from cluster.buffers import VIEW_BYTES_MIN
from node.base.rpc import produce_request as received_produce
from node.base.rpc.produce_request import (
    LargeProduce,
    ReceivedProduce,
    received_call,
    received_message,
)
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire

NUMBERS = st.integers(0, 2**53 - 1)
REQUESTS = st.builds(
    wire.ProduceRequest,
    topic=st.text(max_size=3),
    topic_id=st.none() | st.text(max_size=3),
    partition=st.none() | st.integers(0, 999),
    batch=st.binary(max_size=300).map(lambda some: some + bytes(33_000)),
    producer=st.none()
    | st.builds(wire.ProducerIdentity, producer_id=NUMBERS, base_sequence=NUMBERS),
    expected_next_offset=st.none() | NUMBERS,
    request_id=NUMBERS,
)


def same(received: ReceivedProduce, request: wire.ProduceRequest) -> bool:
    rest = wire.ProduceRequest.FromString(request.SerializeToString())
    rest.ClearField("batch")
    return received.batch == request.batch and received.request == rest


@given(REQUESTS, NUMBERS)
def test_a_large_request_is_what_the_library_says(
    request: wire.ProduceRequest, leader_term: int
) -> None:
    assert same(received_call(request.SerializeToString()), request)
    message = forward.ForwardedProduce(produce=request, leader_term=leader_term)
    received = received_message(message.SerializeToString())
    assert same(received, request)
    assert received.leader_term == leader_term


@given(REQUESTS, NUMBERS, st.sampled_from([VIEW_BYTES_MIN, 3 << 20]))
def test_a_forwarded_request_is_what_the_library_would_send(request, leader_term, size):
    batch = b"x" * size
    request.batch = batch
    expected = forward.ForwardedProduce(produce=request, leader_term=leader_term)
    request.ClearField("batch")
    data = bytes(LargeProduce(request, memoryview(batch), leader_term).SerializeToString())
    assert forward.ForwardedProduce.FromString(data) == expected
    received = received_message(memoryview(data))
    assert (received.batch, received.leader_term) == (batch, leader_term)


@given(st.binary(max_size=60), st.integers(0, 40))
def test_whatever_comes_is_taken_or_refused_by_type(bent: bytes, at: int) -> None:
    data = bytearray(wire.ProduceRequest(topic="t", batch=bytes(40_000)).SerializeToString())
    data[at : at + len(bent)] = bent
    for take in (received_call, received_message):
        with contextlib.suppress(DecodeError):
            take(bytes(data))


def test_a_batch_that_comes_twice_is_refused() -> None:
    one = wire.ProduceRequest(batch=bytes(received_produce._SLICED_BYTES_MIN)).SerializeToString()
    with pytest.raises(DecodeError):
        received_call(one + one)


@pytest.mark.parametrize("beside", [b"\x78\x00" * 100, b"\x0a\x80\x80\x04" + bytes(1 << 16)])
def test_a_request_is_looked_at_until_too_much_stands_beside_its_batch(beside: bytes) -> None:
    """60 MB of tiny fields held up a node for minutes, and everybody with it."""
    request = wire.ProduceRequest(topic="t", batch=bytes(40_000)).SerializeToString()
    no_field = b"\x07"
    with pytest.raises(DecodeError, match="beside field 4"):
        received_call(request + beside + no_field)
    message = wire.ProduceStreamRequest(produce=wire.ProduceRequest.FromString(request))
    elsewhere = b"\x12" + beside[1:] if beside[0] == 0x0A else beside
    with pytest.raises(DecodeError, match="beside field 1"):
        received_message(message.SerializeToString() + elsewhere + no_field)
