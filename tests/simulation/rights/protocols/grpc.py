"""Calls any public RPC with a request that is filled in from its descriptor."""

import asyncio
import re
from contextlib import aclosing
from types import SimpleNamespace

from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

from node.api.auth.credentials import Origin
from node.api.records import encode_batch
from node.base.rpc.errors import RequestRefused
from node.protocols.grpc.handlers import grpc_handlers, unlisted_client
from node.v1.provisioning_pb2 import (
    CheckCallsRequest,
    PreviewCallsRequest,
    PutResourceRequest,
    Resource,
)
from quorumq.channel import Kind
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.admin_pb2 import SUBSCRIPTION_KIND_QUEUE
from quorumq.v1.records_pb2 import Header, Record, RecordBatch

_MESSAGING = "/quorumq.v1.MessagingService/"
_FOR_OPERATORS = re.compile(
    "Security|Backup|Node|Replica|Leader|Recover|Cluster|CloseConn|Mirror|Feed|Password"
)
_TOPICS = ("topic", "topics", "dead_letter_topic", "source_topic", "destination_topic")
_NAMES = ("queue", "source", "exchange", "names", "subject", "additional_routing_keys")
_FORWARDING = ("dead_letter_exchange", "dead_letter_routing_key", "alternate_exchange")
_CLAIMED = ("schedule_id", "transactional_id", "group")
_ALWAYS = {
    *("topic", "name", "subscription", "open", "produce", "config", "kind", "type", "bindings"),
    *("source", "records", "subject", "timing", "schedule_id", "request_id", "session", "number"),
    *("end", "settlements", "ack", "positions", "window_records", "queries", "start", "earliest"),
    *("client_id", "topic_filter", "mapping", "host"),
}
_OFTEN = {
    *_TOPICS,
    *_NAMES,
    *_FORWARDING,
    *_CLAIMED,
    "receipts",
    "acks",
    "publishes",
    "offset",
    "before",
}
_NUMBERS = {"delay_ms": 300, "window_records": 10, "number": 1, "lease_ms": 1_000, "partitions": 1}
_SEEN_ALSO = 0.06  # Any other field is set with this probability.


def record(draw):
    headers = [Header(name="reply-to", value=draw.reply_address().encode())] * draw.chance(0.3)
    return Record(value=b"own", subject=draw.name(), headers=headers)


def random_request(descriptor, draw):
    """Takes the descriptor of an RPC."""
    if descriptor.name == "PutResource":
        return _resource_change(draw)
    if descriptor.name == "CheckCalls":
        return CheckCallsRequest(calls=[{"put_resource": _resource_change(draw), "creates": True}])
    if descriptor.name == "PreviewCalls":
        return PreviewCallsRequest(calls=[{"put_resource": _resource_change(draw)}])
    request = GetMessageClass(descriptor.input_type)()
    _fill(request, draw, descriptor.name, depth=0)
    return request


def _resource_change(draw):
    """Random fields would hardly ever make a valid resource."""
    name = draw.topic()
    resource = Resource(topic=name if "/" in name else f"default/{name}")
    kind = draw.choice(["topic", "subscription", "queue"])
    if kind != "subscription":
        resource.storage.retention_ms = 86_400_000
    if kind != "topic":
        resource.subscription = draw.subscription()
        resource.starts_earliest = True
        resource.delivery.kind = SUBSCRIPTION_KIND_QUEUE
        if draw.chance(0.3):
            resource.delivery.dead_letter_topic = draw.topic()
    if kind == "queue":
        resource.queue = draw.name()
        resource.delivery.declared.length_max = draw.randrange(2)
        if draw.chance(0.3):
            resource.delivery.declared.dead_letter_exchange = draw.name()
    catalog = draw.world.catalog
    is_change = draw.chance(0.7)
    request = PutResourceRequest(resource=resource, validate_only=draw.chance(0.2))
    if is_change and (topic := catalog.topic_by_name(resource.topic)):
        row = catalog.subscription_by_name(topic.number, resource.subscription)
        request.id = row.subscription_id if row else topic.topic_id
    return request


def _fill(message, draw, rpc, depth):
    message.SetInParent()
    if isinstance(message, Record | RecordBatch):
        one = record(draw)
        is_batch = isinstance(message, RecordBatch)
        message.MergeFromString(encode_batch([one]) if is_batch else one.SerializeToString())
        return
    for field in message.DESCRIPTOR.fields:
        name, kind = field.name, field.message_type
        is_needed = name in _ALWAYS or name in ("batch", "record", "delay_ms", "queue")
        chance = 0.95 if is_needed else 0.5 if name in _OFTEN else _SEEN_ALSO
        chance = 0.25 if field.type == field.TYPE_BOOL else chance
        if not draw.chance(chance) or depth > 4 or (kind and kind.GetOptions().map_entry):
            continue
        if field.containing_oneof and message.WhichOneof(field.containing_oneof.name):
            continue
        target = getattr(message, name)
        if kind is not None:
            _fill(target.add() if field.is_repeated else target, draw, rpc, depth + 1)
        elif field.is_repeated:
            target.append(_value(field, draw, rpc))
        else:
            setattr(message, name, _value(field, draw, rpc))


def _value(field, draw, rpc):
    if field.type == field.TYPE_STRING:
        return _text(field.name, draw, rpc)
    if field.type == field.TYPE_BYTES:
        return b"own"
    if field.type == field.TYPE_BOOL:
        return True
    if field.enum_type is not None:
        return draw.choice(field.enum_type.values[1:]).number
    return _NUMBERS.get(field.name, draw.randrange(4))


def _text(name, draw, rpc):
    if name.endswith("subscription") or (name == "name" and "Subscription" in rpc):
        return draw.subscription()
    if name in _CLAIMED or (name == "name" and ("Producer" in rpc or "Group" in rpc)):
        return draw.claimed(needs_right=rpc.endswith("Transaction") or rpc.startswith("List"))
    if name in ("client_id", "topic_filter"):
        return draw.claimed(needs_right=True) if name == "client_id" else draw.topic_filter()
    if name in _TOPICS or name == "allowed_topics" or (name == "name" and "Topic" in rpc):
        return draw.topic()
    if name in _NAMES or name in _FORWARDING or name == "name":
        return "" if name.endswith("exchange") and draw.chance(0.4) else draw.name()
    choices = {"namespace": ["default", "vault"], "user": ["shop", "root"], "prefix": ["bill"]}
    known = draw.world.ids.get(name.removeprefix("source_").removesuffix("s"), "1")
    return draw.choice(choices.get(name, [known]))


def _handlers(session):
    if "grpc" not in session.clients:
        origin = Origin("10.0.0.1", str(session.new_peer()))
        api = session.node.services.api
        session.clients["grpc"] = grpc_handlers(api, lambda _call: origin, unlisted_client)
    return session.clients["grpc"]


async def _call(session, path, request):
    """Serves the call as the gRPC adapter does. A stream stays open until the session ends."""
    handler = _handlers(session)[path]
    method, decoded = handler.method, handler.method.decode_request(request.SerializeToString())

    async def write(response):
        session.note(method.encode_response(response))

    async def requests():
        yield decoded
        await asyncio.Event().wait()

    metadata = [("authorization", f"Bearer {session.token}")]
    call = SimpleNamespace(
        invocation_metadata=lambda: metadata, time_remaining=lambda: None, write=write
    )

    async def serve():
        try:
            if method.kind is Kind.UNARY:
                await write(await handler.function(decoded, call))
            elif method.kind is Kind.BIDI_STREAM:
                await handler.function(requests(), call)
            else:
                async with aclosing(handler.function(decoded, call)) as responses:
                    async for response in responses:
                        await write(response)
        except RequestRefused as refused:
            session.note(refused.error)

    if method.kind is Kind.UNARY:
        await serve()
    else:
        session.in_background(serve())


async def command(session, draw):
    paths = sorted(_handlers(session))
    weights = [1 if _FOR_OPERATORS.search(path) else 10 for path in paths]
    path = draw.choices(paths, weights)[0]
    descriptor = descriptor_pool.Default().FindMethodByName(path[1:].replace("/", "."))
    await _call(session, path, random_request(descriptor, draw))


async def send(session, name, body):
    batch = RecordBatch.FromString(encode_batch([Record(value=body)]))
    await _call(session, _MESSAGING + "Produce", pb.ProduceRequest(topic=name, batch=batch))


async def read(session, name):
    opening = pb.OpenSession(topic=name, subscription="queue", window_records=10)
    await _call(session, _MESSAGING + "Consume", pb.ConsumeRequest(open=opening))
