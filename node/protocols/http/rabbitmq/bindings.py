"""Serves /api/bindings, and the bindings of one queue or exchange.

The *ends* of a binding are its source exchange and its destination. Several bindings can have the
same ends, so a path names one by its *properties key*, which encodes its routing key and arguments.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import quote, quote_plus, unquote_plus

from node.base.rpc.errors import bad_request
from node.protocols.amqp.json_tables import json_value
from node.protocols.amqp.record_headers import field_value, headers_of
from node.protocols.amqp.tables import MalformedTable, decode_table
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import ManagementCall, missing, no_content
from node.protocols.http.rabbitmq.exchanges import exchange_named, named_exchange
from node.protocols.http.rabbitmq.queues import named_queue
from quorumq.v1 import routing_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo
from quorumq.v1.records_pb2 import HEADER_TYPE_BYTES, Header


async def stored_bindings(call: ManagementCall, **ends: Any) -> list[pb.Binding]:
    request = pb.ListBindingsRequest(**ends, **call.scope)
    return await call.all_pages(call.api.routing.list_bindings, request, "bindings")


async def list_bindings(call: ManagementCall) -> JsonReply:
    return await _listed(call, await stored_bindings(call), await call.queues())


async def list_of_queue(call: ManagementCall) -> JsonReply:
    queue = await named_queue(call, call.path["name"])
    return await _listed(call, await stored_bindings(call, queue=queue.name), [queue])


async def list_from_exchange(call: ManagementCall) -> JsonReply:
    if not (name := exchange_named(call.path["name"])):
        return await _listed(call, [], await call.queues())
    await named_exchange(call, name)
    return await _listed(call, await stored_bindings(call, source=name))


async def list_to_exchange(call: ManagementCall) -> JsonReply:
    name = (await named_exchange(call, exchange_named(call.path["name"]))).name
    return await _listed(call, await stored_bindings(call, exchange=name))


async def list_between(call: ManagementCall) -> JsonReply:
    return await _listed(call, await _between(call))


async def get_binding(call: ManagementCall) -> JsonReply:
    return listing.single(call, _keyed_item(await _binding_in_path(call)))


async def bind(call: ManagementCall) -> JsonReply:
    try:
        arguments = list(headers_of(call.arguments()))
    except (ValueError, OverflowError, struct.error) as error:
        raise bad_request("arguments", f"cannot be encoded: {error}") from None
    binding = pb.Binding(routing_key=call.text("routing_key"), arguments=arguments, **_ends(call))
    request = pb.BindRequest(namespace=call.namespace, bindings=[binding])
    await call.api.routing.bind(request, call.context)
    segments = (binding.queue or binding.exchange, _properties_key(binding))
    location = "/".join(quote(segment, safe="") for segment in segments)
    return no_content(is_created=True, headers={"Location": location})


async def unbind(call: ManagementCall) -> JsonReply:
    request = pb.UnbindRequest(namespace=call.namespace, bindings=[await _binding_in_path(call)])
    await call.api.routing.unbind(request, call.context)
    return no_content()


def binding_item(binding: pb.Binding) -> JsonObject:
    return {
        "source": binding.source,
        "vhost": vhost_of(binding.namespace),
        "destination": binding.queue or binding.exchange,
        "destination_type": binding.WhichOneof("destination"),
        "routing_key": binding.routing_key,
        "arguments": {argument.name: _argument(argument) for argument in binding.arguments},
    }


def _keyed_item(binding: pb.Binding) -> JsonObject:
    return binding_item(binding) | {"properties_key": _properties_key(binding)}


async def _listed(
    call: ManagementCall, stored: Sequence[pb.Binding], queues: Sequence[QueueInfo] = ()
) -> JsonReply:
    """Lists the implicit bindings of `queues` to the default exchange, and then the stored ones."""

    def items() -> list[JsonObject]:
        implicit = (
            pb.Binding(namespace=queue.namespace, queue=queue.name, routing_key=queue.name)
            for queue in queues
        )
        return [*map(_keyed_item, implicit), *map(_keyed_item, stored)]

    return await listing.listed(call, await call.convert(len(stored) + len(queues), items))


def _ends(call: ManagementCall) -> dict[str, Any]:
    source = exchange_named(call.path["source"])
    if "queue" in call.path:
        return {"source": source, "queue": call.path["queue"]}
    return {"source": source, "exchange": exchange_named(call.path["exchange"])}


async def _between(call: ManagementCall) -> list[pb.Binding]:
    """Returns the bindings between the path's ends. Those of the default exchange are implicit."""
    ends = _ends(call)
    if ends["source"]:
        return await stored_bindings(call, **ends)
    if "queue" not in ends:
        return []
    name = (await named_queue(call, ends["queue"])).name
    return [pb.Binding(namespace=call.namespace, queue=name, routing_key=name)]


async def _binding_in_path(call: ManagementCall) -> pb.Binding:
    """Decodes the properties key as RabbitMQ does, since clients escape it in different ways."""
    escaped, _, digest = call.path["key"].partition("~")
    key = unquote_plus(escaped)
    for binding in await _between(call):
        if binding.routing_key == key and _arguments_digest(binding) == digest:
            return binding
    raise missing("there is no such binding")


def _properties_key(binding: pb.Binding) -> str:
    """Tells a binding from the others between its ends, in RabbitMQ's format."""
    key = quote_plus(binding.routing_key).replace("~", "%7E")
    if not binding.arguments:
        return key or "~"
    return f"{key}~{_arguments_digest(binding)}"


def _arguments_digest(binding: pb.Binding) -> str:
    arguments = sorted(argument.SerializeToString() for argument in binding.arguments)
    return hashlib.sha256(b"".join(arguments)).hexdigest()[:16] if arguments else ""


def _argument(header: Header) -> Any:
    if header.type == HEADER_TYPE_BYTES:  # This is how `headers_of` stores tables and arrays.
        with suppress(MalformedTable):
            table = decode_table(header.value)
            if table.keys() == {""}:
                return json_value(table[""])
    return json_value(field_value(header))
