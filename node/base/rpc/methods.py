"""Defines the RPCs that carry batches, both the public ones and those between nodes.

They use the messages of proto/node/v1/wire.proto, in which a batch is opaque bytes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from node.base.rpc.produce_request import received_call, received_message
from node.v1 import consume_pb2 as consume
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire
from quorumq.channel import Kind, Method, method
from quorumq.v1 import messaging_pb2 as pb

_MESSAGING = "/quorumq.v1.MessagingService/"
_INTERNAL = "/node.v1.Internal/"


def _received(path: str, kind: Kind, request: type[Any], response: type[Any]) -> Method[Any, Any]:
    """Declares a method whose requests are decoded as ReceivedProduce."""
    decode = received_call if kind is Kind.UNARY else received_message
    return replace(method(path, kind, request, response), decode_request=decode)


PRODUCE = _received(_MESSAGING + "Produce", Kind.UNARY, wire.ProduceRequest, wire.ProduceResponse)
PRODUCE_STREAM = _received(
    _MESSAGING + "ProduceStream",
    Kind.BIDI_STREAM,
    wire.ProduceStreamRequest,
    wire.ProduceStreamResponse,
)
READ = method(_MESSAGING + "Read", Kind.SERVER_STREAM, pb.ReadRequest, wire.ReadResponse)
CONSUME = method(_MESSAGING + "Consume", Kind.BIDI_STREAM, pb.ConsumeRequest, wire.ConsumeResponse)
PULL = method(_MESSAGING + "Pull", Kind.UNARY, pb.PullRequest, wire.PullResponse)

# A node never forwards these requests again, so they cannot loop.
FORWARDED_PRODUCE = _received(
    _INTERNAL + "ProduceStream",
    Kind.BIDI_STREAM,
    forward.ForwardedProduce,
    wire.ProduceStreamResponse,
)
FORWARDED_READ = method(_INTERNAL + "Read", Kind.SERVER_STREAM, pb.ReadRequest, wire.ReadResponse)
FORWARDED_CONSUME = method(
    _INTERNAL + "Consume",
    Kind.BIDI_STREAM,
    consume.ConsumeLinkRequest,
    consume.ConsumeLinkResponse,
)
