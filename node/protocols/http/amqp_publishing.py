"""Implements `POST /console/publish`, which sends a message with AMQP's properties.

RabbitMQ's management API has the names in its path, where a proxy may decode their slashes. It also
does not report which queues have stored the message.
"""

from __future__ import annotations

from functools import partial

from node.api.broker import BrokerApi
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.envelopes import open_envelope
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.method_codec import encode_method
from node.protocols.amqp.methods import BasicPublish
from node.protocols.http import json_input
from node.protocols.http.exchange import Exchange, JsonEndpoint, JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.proto_json import to_json
from node.protocols.http.rabbitmq.message_json import encoded_properties, short_string
from quorumq.v1.routing_pb2 import PublishRequest

_FIELDS = ("namespace", "exchange", "routing_key", "properties", "payload_base64")


def amqp_publish_endpoint(api: BrokerApi) -> JsonEndpoint:
    return JsonEndpoint("POST", "/console/publish", "Publish", partial(_publish, api))


async def _publish(api: BrokerApi, exchange: Exchange) -> JsonReply:
    parse = partial(_parse, exchange.body, exchange.context.principal.name)
    request = await exchange.convert(exchange.body_bytes, parse)
    response = await api.routing.publish(request, exchange.context)
    return JsonReply(partial(to_json, response), response.ByteSize())


def _parse(body: JsonObject, user: str) -> PublishRequest:
    json_input.as_object(body, "", _FIELDS)
    method = BasicPublish(
        exchange=short_string(body.get("exchange"), "exchange").decode(),
        routing_key=short_string(body.get("routing_key"), "routing_key").decode(),
    )
    properties = encoded_properties(body.get("properties"))
    try:
        envelope = open_envelope(
            encode_method(method), properties, user=user, reply_address=lambda: None
        )
    except AmqpError as error:
        raise RequestRefused("BAD_REQUEST", error.text) from None
    payload = json_input.as_base64(body.get("payload_base64"), "payload_base64")
    return PublishRequest(
        namespace=json_input.as_text(body.get("namespace"), "namespace"),
        exchange=envelope.exchange,
        records=[envelope.record(payload)],
    )
