"""Exposes every unary RPC of the services other than messaging, from their descriptors."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from google.protobuf.message_factory import GetMessageClass

from node.api.broker import BrokerApi
from node.api.rpc_calls import api_call
from node.protocols.http.exchange import Exchange, JsonEndpoint, JsonReply
from node.protocols.http.proto_json import AnyDescriptor, fill_message, to_json
from quorumq.v1 import (
    admin_pb2,
    mirrors_pb2,
    mqtt_pb2,
    policies_pb2,
    routing_pb2,
    schedules_pb2,
    security_pb2,
    transactions_pb2,
)

# The keys are path segments.
_SERVICES = {
    "admin": admin_pb2.DESCRIPTOR.services_by_name["AdminService"],
    "mirrors": mirrors_pb2.DESCRIPTOR.services_by_name["MirrorService"],
    "mqtt": mqtt_pb2.DESCRIPTOR.services_by_name["MqttService"],
    "policies": policies_pb2.DESCRIPTOR.services_by_name["PolicyService"],
    "routing": routing_pb2.DESCRIPTOR.services_by_name["RoutingService"],
    "schedules": schedules_pb2.DESCRIPTOR.services_by_name["ScheduleService"],
    "security": security_pb2.DESCRIPTOR.services_by_name["SecurityService"],
    "transactions": transactions_pb2.DESCRIPTOR.services_by_name["TransactionService"],
}


def unary_methods() -> Iterator[tuple[str, AnyDescriptor]]:
    """Yields the path segment of each RPC's service, and the RPC's descriptor."""
    for group, service in _SERVICES.items():
        for method in service.methods:
            if not method.client_streaming and not method.server_streaming:
                yield group, method


def administration_endpoints(api: BrokerApi) -> Iterator[JsonEndpoint]:
    for group, method in unary_methods():
        handle = partial(_call, api, method)
        yield JsonEndpoint("POST", f"/{group}/{method.name}", method.name, handle)


async def _call(api: BrokerApi, method: AnyDescriptor, exchange: Exchange) -> JsonReply:
    call = api_call(api, f"/{method.containing_service.full_name}/{method.name}")
    request = GetMessageClass(method.input_type)()
    await exchange.convert(exchange.body_bytes, partial(fill_message, request, exchange.body))
    response = await call(request, exchange.context)
    return JsonReply(partial(to_json, response), response.ByteSize())
