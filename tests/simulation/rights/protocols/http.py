"""Requests the routes of the JSON API and of RabbitMQ's management API."""

import json
import re
from urllib.parse import quote

from google.protobuf.json_format import MessageToDict

from node.protocols.http.administration import unary_methods
from node.protocols.http.rabbitmq.routes import _ROUTES
from tests.simulation.rights.protocols.amqp import arguments
from tests.simulation.rights.protocols.grpc import random_request
from tests.simulation.rights.session import attempt
from tests.simulation.sockets import SingleRequest

_RPCS = [one for one in unary_methods() if one[0] != "security"]
_MANAGEMENT = [
    (verb, route) for route, verbs in _ROUTES.items() if "health" not in route for verb in verbs
] + [("POST", "definitions"), ("POST", "definitions/:vhost")]
_ACCESS = {"tags": "administrator", "configure": ".*", "write": ".*", "read": ".*", "value": 0}
_GET = {"count": 5, "ackmode": "ack_requeue_false", "encoding": "auto"}


async def _request(session, verb, path, document=None):
    body = b"" if document is None else json.dumps(document).encode()
    head = (
        f"{verb} /api/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
        f"Authorization: Bearer {session.token}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    server = session.world.http[session.node.node_id]
    request = SingleRequest(server, session.new_peer(), head.encode() + body)
    async with attempt():
        await request.closed.wait()
    request.socket.close()
    await request.closed.wait()
    session.note(request.response)


async def command(session, draw):
    await draw.choice([_rpc, _records, _messages, _management, _management])(session, draw)


async def _rpc(session, draw):
    group, method = draw.choice(_RPCS)
    document = MessageToDict(random_request(method, draw), preserving_proto_field_name=True)
    await _request(session, "POST", f"v1/{group}/{method.name}", document)


async def _records(session, draw):
    topic = f"v1/topics/{quote(draw.topic(), safe='')}"
    record = {"value": "own", "headers": [{"name": "reply-to", "value": draw.reply_address()}]}
    requests = [
        ("GET", f"{topic}/records"),
        ("POST", f"{topic}/records", {"records": [record]}),
        ("POST", f"{topic}/subscriptions/{draw.subscription()}/pull", {"lease_ms": 1_000}),
        ("POST", "v1/settle", {"receipts": [draw.world.ids["receipt"]], "action": "ack"}),
    ]
    await _request(session, *draw.choice(requests))


async def _messages(session, draw):
    name = quote(draw.name(), safe="")
    properties = {"reply_to": draw.reply_address()}, {"headers": {"CC": [draw.name()]}}, {}
    message = {
        "routing_key": draw.name(),
        "payload": "own",
        "payload_encoding": "string",
        "properties": draw.choice(properties),
    }
    requests = [
        (f"queues/%2F/{name}/get", _GET),
        (f"exchanges/%2F/{name}/publish", message),
        ("exchanges/%2F/amq.default/publish", message),
    ]
    await _request(session, "POST", *draw.choice(requests))


async def _management(session, draw):
    def placeholder(match):
        texts = {":vhost": draw.choice(["/"] * 5 + ["vault"]), ":key": "~", ":user": "shop"}
        if route.startswith("vhost-limits"):
            texts[":name"] = "max-queues"
        return quote(texts.get(match[0]) or draw.name(), safe="")

    verb, route = draw.choice(_MANAGEMENT)
    path, document = re.sub(r":\w+", placeholder, route), None
    if verb == "POST" and route.startswith("definitions"):
        common = {"vhost": "/", "durable": True}
        ends = {"source": draw.name(), "destination": draw.name(), "destination_type": "queue"}
        document = {
            "queues": [{"name": draw.name(), "arguments": arguments(draw), **common}],
            "exchanges": [{"name": draw.name(), "type": "fanout", **common}],
            "bindings": [{"routing_key": "", "vhost": "/", **ends}],
        }
    elif verb in ("PUT", "POST"):
        document = {"type": "fanout", "durable": True, "arguments": arguments(draw), **_ACCESS}
    await _request(session, verb, path, document)


async def send(session, name, body):
    document = {"records": [{"value": body.decode()}]}
    await _request(session, "POST", f"v1/topics/{name}/records", document)


async def read(session, name):
    await _request(session, "POST", f"v1/topics/{name}/subscriptions/queue/pull", {"wait_ms": 500})
