"""The commands for routing and for the inspection of queues, for the Python library."""

from __future__ import annotations

from typing import Any

from google.protobuf.json_format import MessageToDict, ParseDict

import quorumq
from clients.conformance.driver import Json
from clients.conformance.python_values import decode_outgoing, encode_error
from quorumq.checking import checked_record
from quorumq.errors import from_message
from quorumq.routing import EXCHANGE_TYPES, Routing
from quorumq.v1 import admin_pb2, queues_pb2, routing_pb2

_EXCHANGE_KINDS: dict[int, Any] = {number: name for name, number in EXCHANGE_TYPES.items()}


class RoutingCommands:
    """The library has keyword arguments where the others take requests, so only the fields that
    the suite uses are passed on."""

    _clients: dict[str, quorumq.Client]

    def _routing(self, client: str) -> Routing:
        return self._clients[client].routing

    async def routing_declare_exchange(
        self, client: str, name: str, config: Json | None = None, **scope: Any
    ) -> Json:
        settings: Json = {}
        if config is not None:
            given = ParseDict(config, routing_pb2.ExchangeConfig())
            settings = {field.name: value for field, value in given.ListFields()}
            settings |= {"type": _EXCHANGE_KINDS[given.type], "durable": given.durable}
        return MessageToDict(await self._routing(client).declare_exchange(name, **settings | scope))

    async def routing_get_exchange(self, client: str, **arguments: Any) -> Json:
        return MessageToDict(await self._routing(client).get_exchange(**arguments))

    async def routing_list_exchanges(self, client: str, **arguments: Any) -> Json:
        found = await self._routing(client).list_exchanges(**_listing(arguments))
        return {"exchanges": [MessageToDict(exchange) for exchange in found]}

    async def routing_delete_exchange(self, client: str, **arguments: Any) -> Json:
        return {"existed": await self._routing(client).delete_exchange(**arguments)}

    async def routing_declare_queue(self, client: str, **arguments: Any) -> Json:
        for name in arguments.keys() & {"config", "policy"}:
            arguments[name] = ParseDict(arguments[name], queues_pb2.QueueConfig())
        return MessageToDict(await self._routing(client).declare_queue(**arguments))

    async def routing_get_queue(self, client: str, **arguments: Any) -> Json:
        return MessageToDict(await self._routing(client).get_queue(**arguments))

    async def routing_list_queues(self, client: str, **arguments: Any) -> Json:
        found = await self._routing(client).list_queues(**_listing(arguments))
        return {"queues": [MessageToDict(queue) for queue in found]}

    async def routing_purge_queue(self, client: str, **arguments: Any) -> Json:
        return {"purged_messages": await self._routing(client).purge_queue(**arguments)}

    async def routing_delete_queue(self, client: str, **arguments: Any) -> Json:
        return MessageToDict(await self._routing(client).delete_queue(**arguments))

    async def routing_bind(self, client: str, binding: Json, **scope: str) -> Json:
        bindings = [ParseDict(binding, routing_pb2.Binding())]
        return {"added": await self._routing(client).bind_many(bindings, **scope)}

    async def routing_unbind(self, client: str, binding: Json, **scope: Any) -> Json:
        return {"removed": int(await self._routing(client).unbind(**_fields(binding) | scope))}

    async def routing_list_bindings(self, client: str, binding: Json, **scope: str) -> Json:
        found = await self._routing(client).list_bindings(**_fields(binding) | _listing(scope))
        return {"bindings": [MessageToDict(one) for one in found]}

    async def routing_publish(self, client: str, record: Json, **arguments: Any) -> Json:
        return _result(await self._routing(client).publish(**published(record), **arguments))

    async def routing_publish_many(self, client: str, records: list[Json], **target: Any) -> Json:
        outgoing = [decode_outgoing(record) for record in records]
        for record in outgoing:
            del record["partition"]
        messages = [checked_record(**record) for record in outgoing]
        results = await self._routing(client).publish_many(records=messages, **target)
        return {"results": [_result(result) for result in results]}

    async def admin_browse_records(self, client: str, request: Json) -> Json:
        records = self._clients[client].admin.browse_records(**request)
        return {"records": [MessageToDict(record) async for record in records]}

    async def admin_cancel_records(self, client: str, request: Json) -> Json:
        places = [(record["partition"], record["offset"]) for record in request.pop("records")]
        results = await self._clients[client].admin.cancel_records(**request, places=places)
        return {"results": [MessageToDict(result) for result in results]}

    async def admin_list_leases(self, client: str, request: Json) -> Json:
        leases = await self._clients[client].admin.list_leases(**request)
        return MessageToDict(admin_pb2.ListLeasesResponse(leases=leases))

    async def admin_release_leases(self, client: str, request: Json) -> Json:
        count = await self._clients[client].admin.release_leases(**request)
        return MessageToDict(admin_pb2.ReleaseLeasesResponse(released_records=count))

    async def admin_list_sessions(self, client: str, request: Json) -> Json:
        sessions = await self._clients[client].admin.list_sessions(**request)
        return MessageToDict(admin_pb2.ListSessionsResponse(sessions=sessions))

    async def admin_kick_session(self, client: str, request: Json) -> Json:
        count = await self._clients[client].admin.kick_session(**request)
        return MessageToDict(admin_pb2.KickSessionResponse(released_records=count))

    async def admin_summarize_dead_letters(self, client: str, request: Json) -> Json:
        return MessageToDict(await self._clients[client].admin.summarize_dead_letters(**request))

    async def admin_redrive(self, client: str, request: Json) -> Json:
        return {"operation": MessageToDict(await self._clients[client].admin.redrive(**request))}

    async def admin_get_operation(self, client: str, request: Json) -> Json:
        operation = await self._clients[client].admin.get_operation(**request)
        return {"operation": MessageToDict(operation)}

    async def admin_trace_record(self, client: str, request: Json) -> Json:
        return MessageToDict(await self._clients[client].admin.trace(**request))


def published(record: Json) -> Json:
    """Returns the arguments of `publish` for an OUTGOING."""
    decoded = decode_outgoing(record)
    return {
        **{name: decoded[name] for name in ("value", "key", "headers")},
        **{name: record[name] for name in record.keys() - {"value", "key", "headers", "subject"}},
        "routing_key": record.get("subject", ""),
    }


def _listing(arguments: Json) -> Json:
    namespace = arguments.get("namespace", "default")
    return arguments | {"namespace": None if namespace == "*" else namespace}


def _fields(binding: Json) -> Json:
    given = ParseDict(binding, routing_pb2.Binding())
    fields = {field.name: value for field, value in given.ListFields()}
    if given.arguments:
        fields["arguments"] = [(one.name, one.value.decode()) for one in given.arguments]
    return fields


def _result(result: routing_pb2.PublishResult) -> Json:
    fields: Json = {
        "queue_count": result.queue_count,
        "queues": list(result.queues),
        "refused_count": result.refused_count,
    }
    if result.HasField("error"):
        fields["error"] = encode_error(from_message(result.error))
    return fields
