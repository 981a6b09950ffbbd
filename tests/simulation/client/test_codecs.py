"""A client's codec converts the values of every way to send, and is trusted with nothing else."""

from enum import StrEnum

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

import quorumq
from quorumq.errors import InvalidBody
from quorumq.values import decoder_for, encode_value
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated


class ProtobufCodec:
    def encode(self, value):
        return value.SerializeToString() if isinstance(value, Message) else None

    def decode(self, body, kind):
        return kind.FromString(body)


class Color(StrEnum):
    RED = "red"


@simulated(nodes=1)
async def test_every_way_to_send_uses_the_codec(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        client.connection.codec = ProtobufCodec()
        await client.routing.declare_queue("q")
        await client.send("q", Duration(seconds=1))
        async with client.producer("q") as producer:
            await producer.put(Duration(seconds=2))
        await client.routing.publish("", Duration(seconds=3), routing_key="q")
        async with client.transaction() as transaction:
            transaction.send("q", Duration(seconds=4))
            transaction.publish("", Duration(seconds=5), routing_key="q")
        await client.schedules.create_schedule(Duration(seconds=6), queue="q")
        records = [record async for record in client.reader("q", max_records=6)]
        assert {client.decode(record, Duration).seconds for record in records} == {1, 2, 3, 4, 5, 6}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Duration | None, Duration()),
        (Duration | None, Duration(seconds=1)),
        (Duration | None, None),
        (Color | None, Color.RED),
    ],
)
def test_null_and_text_bypass_the_codec(annotation, value):
    codec = ProtobufCodec()
    assert decoder_for(annotation, codec)(encode_value(value, codec)) == value


@pytest.mark.parametrize(("body", "cause"), [(None, "null"), (b"\xff", "DecodeError")])
def test_what_the_codec_cannot_decode_is_invalid(body, cause):
    with pytest.raises(InvalidBody, match=cause):
        decoder_for(Duration, ProtobufCodec())(body)


def test_a_codec_that_returns_nothing_sends_no_null_value():
    with pytest.raises(TypeError, match=r"codec\.encode must be bytes, not None"):
        encode_value({}, ProtobufCodec())


@pytest.mark.parametrize("codec", ["json", ProtobufCodec])
def test_an_unusable_codec_is_named(codec):
    with pytest.raises(TypeError, match="codec must be an object with"):
        quorumq.connect(codec=codec)
