"""Executes management requests, which have HTTP's methods, paths and statuses."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from itertools import islice
from typing import Any, NamedTuple
from urllib.parse import quote

from node.api.exchanges.calls import ARGUMENTS_READ_MAX
from node.api.queues.named_queues import QueueLocked
from node.api.topics.topology import Topic
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import DECLARABLE_TYPES, declared_arguments, queue_type
from node.protocols.amqp.declarations import REPLY_QUEUE, rabbitmq_texts, stripped
from node.protocols.amqp.errors import AmqpError, ReplyCode, not_found
from node.protocols.amqp.exchanges import Exchanges, named_exchange
from node.protocols.amqp.handshake import node_name
from node.protocols.amqp.queues import declare_queue
from node.protocols.amqp.record_headers import epoch_seconds, headers_of
from node.protocols.amqp.tables import FieldTable, FieldValue
from node.protocols.amqp.topology import retrying
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.amqp10.codec import (
    Array,
    Char,
    Encoded,
    Int,
    Symbol,
    Timestamp,
    UInt,
    ULong,
    encode,
)
from node.protocols.amqp10.errors import (
    Amqp10Error,
    Condition,
    ConnectionFailure,
    SessionFailure,
    error_of,
)
from node.protocols.amqp10.messages import header_value
from node.protocols.amqp10.rabbitmq.addresses import checked_name, decoded_name, invalid
from node.protocols.amqp10.termini import Peer
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Header
from quorumq.v1.routing_pb2 import Binding

RESPONSE_BYTES_MAX = 1 << 20
_PATH_LENGTH_MAX = 4_096
_BINDING_PATH = re.compile(r"src=([^;]+);dst([eq])=([^;]+);key=([^;]*);args=([^;]*)")
# These are the fields of request bodies, with their defaults.
_QUEUE_FIELDS = {"durable": True, "exclusive": False, "auto_delete": False}
_EXCHANGE_FIELDS = {"type": "direct", "durable": True, "auto_delete": False, "internal": False}
_BINDING_FIELDS = dict.fromkeys(
    ("source", "binding_key", "destination_queue", "destination_exchange"), ""
)


class Response(NamedTuple):
    """Answers a request. The body of an error is its explanation."""

    status: HTTPStatus
    body: object = None


_NO_CONTENT = Response(HTTPStatus.NO_CONTENT)


class Operations:
    """Serves one connection, with the rules and the texts of AMQP 0-9-1's declarations."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._api = peer.parts.api
        self._namespace = peer.context.namespace
        self._exchanges = Exchanges(self._api, peer)

    async def execute(self, method: str, target: str, body: object) -> Response:
        """As in RabbitMQ, a missing right ends the session, and a bad token the connection."""
        try:
            return await retrying(partial(self._dispatch, method, target, body))
        except AmqpError as error:
            return Response(_status_of(error, method), error.text)
        except (RequestRefused, Amqp10Error) as failure:
            return _response_to(error_of(failure))

    async def _dispatch(self, method: str, target: str, body: object) -> Response:
        if len(target) > _PATH_LENGTH_MAX:
            raise invalid("the path is too long")
        path, _, query = target.partition("?")
        match method, path.split("/"):
            case "GET", ["", "queues", name]:
                return await self._get_queue(_queue_name(decoded_name(name)))
            case "PUT", ["", "queues", name]:
                return await self._declare_queue(_queue_name(decoded_name(name)), body)
            case "DELETE", ["", "queues", name]:
                return await self._delete_queue(_queue_name(decoded_name(name)))
            case "DELETE", ["", "queues", name, "messages"]:
                return await self._purge_queue(_queue_name(decoded_name(name)))
            case "PUT", ["", "exchanges", name]:
                await self._declare_exchange(_exchange_name(decoded_name(name)), body)
            case "DELETE", ["", "exchanges", name]:
                await self._exchanges.delete(_exchange_name(decoded_name(name)))
            case "GET", ["", "bindings"]:
                return await self._list_bindings(query)
            case "POST", ["", "bindings"]:
                await self._bind(body)
            case "DELETE", ["", "bindings", segment]:
                await self._unbind(segment)
            case "PUT", ["", "auth", "tokens"]:
                await self._renew_token(body)
            case _:
                raise invalid(f"there is no operation {method[:20]} {path}")
        return _NO_CONTENT

    # --- queues

    async def _get_queue(self, name: str) -> Response:
        queues = self._api.queues
        context = self._peer.new_context()
        if name.startswith(REPLY_QUEUE):
            if not await queues.reply_exists(name):
                raise not_found("queue", name, self._namespace)
            node_id = self._peer.parts.node.config.node_id
            info = pb.QueueInfo(name=name, consumers=1, exclusive_node_id=node_id)
            return Response(HTTPStatus.OK, await self._describe(info))
        with rabbitmq_texts("queue", name, self._namespace):
            try:
                request = pb.GetQueueRequest(name=name, renew=True)
                found = await queues.get_queue(request, context, self._peer.queue_owner())
            except QueueLocked:  # Without an owner the call describes any queue, but costs more.
                found = await queues.get_queue(pb.GetQueueRequest(name=name), context)
        return Response(HTTPStatus.OK, await self._describe(found.queue))

    async def _declare_queue(self, name: str, body: object) -> Response:
        method = m.QueueDeclare(queue=name, **_fields(body, _QUEUE_FIELDS))
        with rabbitmq_texts("queue", name, self._namespace):
            declared = await declare_queue(self._api, self._peer, method, name)
        status = HTTPStatus.OK if declared.already_existed else HTTPStatus.CREATED
        return Response(status, await self._describe(declared.queue))

    async def _delete_queue(self, name: str) -> Response:
        peer = self._peer
        request = pb.DeleteQueueRequest(name=name, namespace=self._namespace)
        with rabbitmq_texts("queue", name, self._namespace):
            response = await self._api.queues.delete_queue(
                request, peer.new_context(), peer.queue_owner()
            )
        return Response(HTTPStatus.OK, {"message_count": ULong(response.deleted_messages)})

    async def _purge_queue(self, name: str) -> Response:
        peer = self._peer
        request = pb.PurgeQueueRequest(name=name, namespace=self._namespace)
        with rabbitmq_texts("queue", name, self._namespace):
            response = await self._api.queues.purge_with_letters(
                request, peer.new_context(), peer.queue_owner()
            )
        return Response(HTTPStatus.OK, {"message_count": ULong(response.purged_messages)})

    async def _describe(self, info: pb.QueueInfo) -> dict[str, object]:
        """Clients require every field, with exactly these types."""
        leader, replicas = await self._nodes_of(info)
        node_of = self._api.admin.topology.node_of  # These ids may be those of workers.
        return {
            "name": info.name,
            "vhost": vhost_of(self._namespace),
            "type": queue_type(info.config),
            "durable": info.config.durable,
            "auto_delete": info.config.auto_delete,
            "exclusive": info.HasField("exclusive_node_id"),
            "arguments": declared_arguments(info.config),
            "message_count": ULong(info.ready_messages),
            "consumer_count": UInt(info.consumers),
            "leader": node_name(node_of(leader)),
            "replicas": Array(str, [node_name(node_of(one)) for one in replicas]),
        }

    async def _nodes_of(self, info: pb.QueueInfo) -> tuple[int, list[int]]:
        """Returns the leader and the replicas. This node stands in if they are unknown."""
        topology = self._api.admin.topology
        if info.topic:
            topics = await topology.find_topics(
                [info.topic], self._peer.new_context(), within_s=0, is_for_sending=False
            )
            topic = topics.get(info.topic)
            if isinstance(topic, Topic):
                placement = topology.partition_replicas(topic)[0]
                return placement.leader or placement.replicas[0], list(placement.replicas)
        node_id = info.exclusive_node_id or self._peer.parts.node.config.node_id
        return node_id, [node_id]

    # --- exchanges, bindings and tokens

    async def _declare_exchange(self, name: str, body: object) -> None:
        method = m.ExchangeDeclare(exchange=name, **_fields(body, _EXCHANGE_FIELDS))
        if method.type not in DECLARABLE_TYPES:
            raise invalid(f"unknown exchange type '{method.type[:100]}'")
        await self._exchanges.declare(method)

    async def _bind(self, body: object) -> None:
        fields = _fields(body, _BINDING_FIELDS)
        queue = fields["destination_queue"]
        destination = queue or fields["destination_exchange"]
        binding = _binding(fields["source"], destination, fields["binding_key"], bool(queue))
        binding.arguments.extend(islice(headers_of(fields["arguments"]), ARGUMENTS_READ_MAX))
        await self._exchanges.bind(binding)

    async def _unbind(self, segment: str) -> None:
        if (found := _BINDING_PATH.fullmatch(segment)) is None:
            raise invalid(f"bad binding path segment '{segment}'")
        source, kind, destination, key, digest = map(decoded_name, found.groups())
        wanted = _binding(source, destination, key, kind == "q")
        candidates = await self._exchanges.bindings_like(wanted) if digest else [wanted]
        async for binding in paced(candidates):
            if _digest(binding) == digest:
                await self._exchanges.unbind(binding)

    async def _list_bindings(self, query: str) -> Response:
        pairs = (one.partition("=") for one in query.replace("+", " ").split("&"))
        given = {name: decoded_name(value) for name, _, value in pairs}
        destination = given.get("dstq", given.get("dste"))
        if destination is None or not given.keys() >= {"src", "key"}:
            raise invalid("the query needs src, key, and dstq or dste")
        wanted = _binding(given["src"], destination, given["key"], "dstq" in given)
        bindings = await self._exchanges.bindings_like(wanted)
        items: list[Encoded] = []
        size = 0
        async for binding in paced(bindings):
            items.append(Encoded(encode(_describe_binding(binding))))
            size += len(items[-1])
            if size > RESPONSE_BYTES_MAX:
                raise invalid(f"these bindings take more than {RESPONSE_BYTES_MAX} bytes")
        return Response(HTTPStatus.OK, items)

    async def _renew_token(self, body: object) -> None:
        if not isinstance(body, bytes):
            raise invalid("the token must be binary")
        try:
            await self._peer.login.renew(body.decode(errors="replace"))
        except RequestRefused as refused:
            if refused.is_temporary:
                raise
            text = f"the new token was refused: {refused.error.message}"
            raise ConnectionFailure(Condition.UNAUTHORIZED_ACCESS, text) from None


def _status_of(error: AmqpError, method: str) -> HTTPStatus:
    match error.code:
        case ReplyCode.ACCESS_REFUSED:
            return HTTPStatus.FORBIDDEN
        case ReplyCode.PRECONDITION_FAILED:
            return HTTPStatus.CONFLICT
        case ReplyCode.NOT_FOUND if method != "POST":
            return HTTPStatus.NOT_FOUND
    return HTTPStatus.BAD_REQUEST


def _response_to(error: Amqp10Error) -> Response:
    if isinstance(error, ConnectionFailure):
        raise error
    if error.condition is Condition.UNAUTHORIZED_ACCESS:
        raise SessionFailure(error.condition, error.text)
    if error.condition is Condition.RESOURCE_LIMIT_EXCEEDED:
        return Response(HTTPStatus.FORBIDDEN, error.text)
    return Response(HTTPStatus.BAD_REQUEST, error.text)


# --- reading requests


def _queue_name(name: str) -> str:
    if not name:
        raise invalid("a queue needs a name")
    return _one_line(name)


def _exchange_name(name: str) -> str:
    return named_exchange(_one_line(name))


def _one_line(name: str) -> str:
    if stripped(checked_name(name)) != name:
        raise invalid(f"the name {name!r} contains a line break")
    return name


def _binding(source: str, destination: str, key: str, is_to_queue: bool) -> Binding:
    return Binding(
        source=_exchange_name(source),
        queue=_queue_name(destination) if is_to_queue else None,
        exchange=None if is_to_queue else _exchange_name(destination),
        routing_key=checked_name(key),
    )


def _fields(body: object, defaults: Mapping[str, object]) -> dict[str, Any]:
    """Checks a body against the types of the defaults. Every body may also have `arguments`."""
    if not isinstance(body, dict):
        raise invalid("the body must be a map")
    fields: dict[str, Any] = {**defaults, "arguments": {}}
    for name, value in body.items():
        if name not in fields or type(value) not in (type(fields[name]), type(None)):
            raise invalid(f"the field {name!r:.100} is unknown or has the wrong type")
        if value is not None:
            fields[name] = value
    return {**fields, "arguments": _table(fields["arguments"])}


def _table(arguments: dict[Any, Any]) -> FieldTable:
    if not all(type(name) in (str, Symbol) for name in arguments):
        raise invalid("the names of arguments must be strings")
    return {checked_name(str(name)): _table_value(value) for name, value in arguments.items()}


def _table_value(value: object) -> FieldValue:
    match value:
        case None | bool():
            return value
        case Timestamp():
            return epoch_seconds(value)
        case int() if value < 1 << 63:
            return int(value)
        case float():
            return float(value)
        case str() if type(value) is not Char:
            return str(value)
        case bytes():
            return bytes(value)
        case dict():
            return _table(value)
        case Array(items=items) | list(items):
            return [*map(_table_value, items)]
    raise invalid(f"an argument cannot have the value {value!r:.100}")


# --- describing bindings


def _describe_binding(binding: Binding) -> dict[str, object]:
    kind = "queue" if binding.queue else "exchange"
    names = binding.source, binding.queue or binding.exchange, binding.routing_key
    source, destination, key = (quote(name, safe="") for name in names)
    segment = f"src={source};dst{kind[0]}={destination};key={key};args={_digest(binding)}"
    return {
        "source": binding.source,
        f"destination_{kind}": binding.queue or binding.exchange,
        "binding_key": binding.routing_key,
        "arguments": {one.name: _argument_value(one) for one in binding.arguments},
        "location": f"/bindings/{segment}",
    }


def _argument_value(argument: Header) -> object:
    """A binding does not keep the width of an integer. Java's client compares it when it unbinds,
    so this returns the width of a Java literal."""
    value = header_value(argument)
    return Int(value) if type(value) is int and -(1 << 31) <= value < 1 << 31 else value


def _digest(binding: Binding) -> str:
    """Identifies the arguments in a path. Clients write an empty text if there are none."""
    arguments = Binding(arguments=binding.arguments).SerializeToString()
    return hashlib.sha256(arguments).hexdigest()[:32] if arguments else ""
