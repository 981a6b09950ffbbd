"""Defines the RPCs that carry batches, both the public ones and those between nodes.

They use the messages of proto/node/v1/wire.proto, in which a batch is opaque bytes.
"""

from __future__ import annotations

from dataclasses import replace
from operator import methodcaller
from typing import Any

from node.base.rpc.large_delivery import LinkResponse, decode_link_response
from node.base.rpc.produce_request import received_call, received_message
from node.v1 import consume_pb2 as consume
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire
from quorumq.channel import Kind, Method, method
from quorumq.v1 import messaging_pb2 as pb

_MESSAGING = "/quorumq.v1.MessagingService/"
_INTERNAL = "/node.v1.Internal/"
# It also encodes a LargeProduce or LargeDelivery, into Buffers, which only a peer stream can send.
_serialize = methodcaller("SerializeToString")


def _produce_stream(service: str, request: type[Any]) -> Method[Any, Any]:
    path = service + "ProduceStream"
    plain = method(path, Kind.BIDI_STREAM, request, wire.ProduceStreamResponse)
    return replace(plain, decode_request=received_message)


# The requests of the three produce methods are decoded as ReceivedProduce.
_PLAIN: Method[Any, Any] = method(
    _MESSAGING + "Produce", Kind.UNARY, wire.ProduceRequest, wire.ProduceResponse
)
PRODUCE = replace(_PLAIN, decode_request=received_call)
PRODUCE_STREAM = _produce_stream(_MESSAGING, wire.ProduceStreamRequest)
READ = method(_MESSAGING + "Read", Kind.SERVER_STREAM, pb.ReadRequest, wire.ReadResponse)
CONSUME = method(_MESSAGING + "Consume", Kind.BIDI_STREAM, pb.ConsumeRequest, wire.ConsumeResponse)
PULL = method(_MESSAGING + "Pull", Kind.UNARY, pb.PullRequest, wire.PullResponse)

# A node never forwards these requests again, so they cannot loop.
FORWARDED_PRODUCE = replace(
    _produce_stream(_INTERNAL, forward.ForwardedProduce),
    encode_request=_serialize,
)
FORWARDED_READ = method(_INTERNAL + "Read", Kind.SERVER_STREAM, pb.ReadRequest, wire.ReadResponse)
FORWARDED_CONSUME: Method[consume.ConsumeLinkRequest, LinkResponse] = Method(
    _INTERNAL + "Consume",
    Kind.BIDI_STREAM,
    consume.ConsumeLinkRequest.SerializeToString,
    consume.ConsumeLinkRequest.FromString,
    _serialize,
    decode_link_response,
)
