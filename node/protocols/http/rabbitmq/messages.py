"""Publishes and gets messages, with the checks and effects of basic.publish and basic.get."""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from typing import NamedTuple

from node.api.exchanges.publishing import RoutedMessage
from node.api.queues.consuming import Disposition, MessageSource, SourcedMessage
from node.api.queues.named_queues import QueueHandle
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.declarations import rabbitmq_texts
from node.protocols.amqp.envelopes import PublishEnvelope, open_envelope
from node.protocols.amqp.errors import not_found
from node.protocols.amqp.messages import outgoing
from node.protocols.amqp.method_codec import encode_method
from node.protocols.amqp.methods import BasicPublish
from node.protocols.amqp.publishing import is_overflow
from node.protocols.http import json_input
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq.call import ITEM_BYTES, ManagementCall, document
from node.protocols.http.rabbitmq.exchanges import exchange_named
from node.protocols.http.rabbitmq.message_json import encoded_properties, message_item, short_string
from quorumq.v1.records_pb2 import Record

MESSAGES_MAX = 1_000
MESSAGES_BYTES_MAX = 4 << 20
_ACK_MODES = {
    "ack_requeue_true": Disposition.REQUEUE,
    "ack_requeue_false": Disposition.ACKNOWLEDGE,
    "reject_requeue_true": Disposition.REQUEUE,
    "reject_requeue_false": Disposition.REJECT,
}


class _Taken(NamedTuple):
    source: MessageSource
    message: SourcedMessage
    ready: int  # the messages that remain in the queue


async def publish(call: ManagementCall) -> JsonReply:
    """Answers when the message is stored."""
    properties, payload = await call.exchange.convert(
        call.exchange.body_bytes, lambda: _content(call.exchange.body)
    )
    envelope = _envelope(call, properties)
    data = Record(value=payload).SerializeToString() + envelope.record_fields
    context = replace(call.context, namespace=call.namespace)
    with closing(await call.api.routing.open_publisher(context)) as publisher:
        with rabbitmq_texts("exchange", envelope.exchange, call.namespace):
            route = await publisher.resolve(
                envelope.exchange,
                envelope.routing_keys,
                envelope.headers,
                lambda: envelope.record(payload),
            )
        messages = [RoutedMessage(route, data)]
        call.api.routing.check_limits(messages, context)
        context.client.published += 1
        (refused,) = await publisher.store(messages)
    if refused is None:
        return document({"routed": route.is_routed})
    if is_overflow(refused):
        raise RequestRefused("BAD_REQUEST", f"Unable to publish message: {refused.error.message}")
    raise RequestRefused.from_error(refused.error)


def _content(body: JsonObject) -> tuple[bytes, bytes]:
    decoders = {"string": json_input.as_utf8, "base64": json_input.as_base64}
    encoding = json_input.as_choice(body.get("payload_encoding"), "payload_encoding", decoders)
    payload = body.get("payload")
    if encoding == "base64" and isinstance(payload, str):
        payload = payload.replace("\r", "").replace("\n", "")  # base64(1) breaks lines.
    return encoded_properties(body.get("properties")), decoders[encoding](payload, "payload")


def _envelope(call: ManagementCall, properties: bytes) -> PublishEnvelope:
    method = BasicPublish(
        exchange=short_string(exchange_named(call.path["name"]), "exchange").decode(),
        routing_key=short_string(call.exchange.body.get("routing_key"), "routing_key").decode(),
    )
    return open_envelope(
        encode_method(method),
        properties,
        user=call.context.principal.name,
        reply_address=lambda: None,
        seal_keys=call.api.routing.seal_keys,
    )


async def get(call: ManagementCall) -> JsonReply:
    """As in RabbitMQ, the messages are settled before the response is sent."""
    body = call.exchange.body
    mode = json_input.as_choice(body.get("ackmode"), "ackmode", _ACK_MODES)
    count = json_input.as_integer(body.get("count"), "count")
    encoding = json_input.as_choice(body.get("encoding"), "encoding", ("auto", "base64"))
    truncate = json_input.as_integer(body.get("truncate", json_input.NUMBER_MAX), "truncate")
    queue = await _open_queue(call)
    shows_count = queue.shows_delivery_count

    def item_of(delivery: _Taken) -> JsonObject:
        record, deliveries, _ = delivery.message
        message = outgoing(
            record, delivery_count=deliveries if shows_count else 0, queue=call.path["name"]
        )
        item = message_item(message, encoding=encoding, truncate=truncate)
        return item | {"redelivered": deliveries > 1, "message_count": delivery.ready}

    taken: list[_Taken] = []
    disposition = Disposition.RETURN
    try:
        size = await _take(call, queue, min(count, MESSAGES_MAX), taken)
        items = await call.exchange.convert(size, lambda: [*map(item_of, taken)])
        disposition = _ACK_MODES[mode]
    finally:
        for delivery in taken:
            delivery.source.settle([delivery.message.receipt], disposition)
    for source in dict.fromkeys(delivery.source for delivery in taken):
        # The source retries a failed settlement, so the caller must still get the messages.
        with suppress(RequestRefused):
            await source.flush()
    return JsonReply(lambda: items, size)


async def _open_queue(call: ManagementCall) -> QueueHandle:
    name = call.path["name"]
    context = replace(call.context, namespace=call.namespace)
    owner = call.api.queues.new_owner(lambda _why: None)  # It is locked out of exclusive queues.
    with closing(owner), rabbitmq_texts("queue", name, call.namespace):
        queue = await call.api.queues.open(name, context, owner)
    if queue is None:
        raise not_found("queue", name, call.namespace)
    return queue


async def _take(call: ManagementCall, queue: QueueHandle, count: int, taken: list[_Taken]) -> int:
    """Adds to `taken`, which the caller must settle even after an error, and returns its bytes."""
    context = replace(call.context, namespace=call.namespace)
    size = 0
    while len(taken) < count and size < MESSAGES_BYTES_MAX:
        source, message, ready = await call.api.consuming.take(queue, context)
        if message is None:
            break
        taken.append(_Taken(source, message, ready))
        size += ITEM_BYTES + message.record.ByteSize()
        call.exchange.transfer.reserve(size)
        if context.time_remaining() == 0:
            break
    return size
