"""Deletes a virtual host through ordinary calls, in an order that is safe to interrupt.

Rights and connections end first, so that clients declare nothing again. Policies outlast their
queues, and the settings go last, so that a repeat still finds the virtual host. Deny entries stay,
because they also protect copies of its messages.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NoReturn

from node.api.admin.security import ENTRIES_MAX
from node.api.context import DEFAULT_NAMESPACE
from node.api.queues.named_queues import REMNANT_PREFIX
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.rpc.fan_out import for_each
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.protocols.http.exchange import JsonReply
from node.protocols.http.rabbitmq.bindings import stored_bindings
from node.protocols.http.rabbitmq.call import ManagementCall, no_content
from node.protocols.http.rabbitmq.exchanges import all_exchanges
from node.protocols.http.rabbitmq.vhosts import own_namespace, require_hosts
from node.v1 import provisioning_pb2 as provisioning
from node.v1.virtual_hosts_pb2 import DeleteVirtualHostRequest, PutVirtualHostRequest, VirtualHost
from quorumq.v1 import queues_pb2, routing_pb2, security_pb2
from quorumq.v1.admin_pb2 import DeleteTopicRequest
from quorumq.v1.connections_pb2 import (
    CloseConnectionRequest,
    ConnectionFilter,
    ConnectionInfo,
    ListConnectionsRequest,
)
from quorumq.v1.mqtt_pb2 import ListMqttMappingsRequest
from quorumq.v1.policies_pb2 import DeletePolicyRequest

_AT_ONCE = 16


async def delete_vhost(call: ManagementCall) -> JsonReply:
    # Without a deadline, each of the many calls gets the broker's default time.
    call.exchange.context = replace(call.context, deadline=None)
    notes = await call.api.security.user_notes(call.context)  # This admits only administrators.
    (host,) = await require_hosts(call)
    await _check_caller(call)
    await _check_contents(call)
    await _revoke_rights(call)
    for user, notes_by_namespace in notes.items():
        if host.namespace in notes_by_namespace:
            with ignoring("USER_NOT_FOUND"):
                await call.api.security.set_user_note(user, host.namespace, (), call.context)
    await _close_connections(call)
    await _delete_queues(call)
    await _delete_remnants(call)
    await _delete_routing(call)
    await _keep_one_defined(call)
    settings = DeleteVirtualHostRequest(namespace=host.namespace)
    await call.api.virtual_hosts.delete_virtual_host(settings, call.context)
    return no_content()


async def _keep_one_defined(call: ManagementCall) -> None:
    """Defines `/` in place of the last virtual host. With none defined, the STOMP and MQTT clients
    of the deleted one would be admitted to `/` when they reconnect."""
    hosts = call.api.virtual_hosts
    if list(hosts.defined()) == [call.namespace]:
        default = PutVirtualHostRequest(host=VirtualHost(namespace=DEFAULT_NAMESPACE))
        await hosts.put_virtual_host(default, call.context)


async def _check_caller(call: ManagementCall) -> None:
    """A deny entry could hide something from the checks, or stop the deletion halfway."""
    caller = await call.api.security.who_am_i(security_pb2.WhoAmIRequest(), call.context)
    prefixes = f"{call.namespace}/", "*/"
    if not caller.unrestricted and any(one.topic.startswith(prefixes) for one in caller.denies):
        text = f"a deny entry applies to {caller.principal} in this virtual host"
        raise RequestRefused("PERMISSION_DENIED", text)


async def _check_contents(call: ManagementCall) -> None:
    """Refuses a namespace with anything that RabbitMQ's tools cannot show or create."""
    if own_namespace(call.path["vhost"]) == DEFAULT_NAMESPACE:
        _refuse("it is the default namespace of all protocols")
    request = provisioning.ListResourcesRequest(namespaces=[call.namespace])
    async for page in call.pages(call.api.provisioning.list_resources, request):
        if page.is_mirrored:
            _refuse("a mirror may copy definitions to it")
        for one in page.resources:
            if one.protection:
                _refuse(one.protection)
            if _is_left_by_queue(one):
                continue
            if not one.queue or one.sqs or one.role == provisioning.RESOURCE_ROLE_RESERVED:
                _refuse(f"another protocol or a copy uses {_described(one)}; delete that first")
    mappings = ListMqttMappingsRequest(namespace=call.namespace)
    if (await call.api.mqtt_admin.list_mqtt_mappings(mappings, call.context)).mappings:
        _refuse("it has MQTT mappings; delete them first")


def _is_left_by_queue(resource: provisioning.Resource) -> bool:
    """Returns whether the resource only holds the dead letters of a deleted queue."""
    is_reserved = resource.role == provisioning.RESOURCE_ROLE_RESERVED
    return is_reserved and f"/{REMNANT_PREFIX}" in resource.topic


def _described(resource: provisioning.Resource) -> str:
    if resource.queue:
        return f"the queue {resource.queue}"
    if resource.subscription:
        return f"the subscription {resource.subscription} of {resource.topic}"
    return f"the topic {resource.topic}"


def _refuse(why: str) -> NoReturn:
    raise RequestRefused("BAD_REQUEST", f"the virtual host is not deleted, because {why}")


async def _revoke_rights(call: ManagementCall) -> None:
    security = call.api.security
    prefixes = tuple(f"{kind}{call.namespace}/" for kind in ("", "mqtt-topic:", "redis-channel:"))
    entries = await call.all_pages(security.list_acls, security_pb2.ListAclsRequest(), "entries")
    own = [entry async for entry in paced(entries) if entry.topic.startswith(prefixes)]
    for some in slices(own, ENTRIES_MAX):
        await security.revoke_access(security_pb2.RevokeAccessRequest(entries=some), call.context)


async def _close_connections(call: ManagementCall) -> None:
    async def close(info: ConnectionInfo) -> None:
        request = CloseConnectionRequest(
            connection_id=info.connection_id, reason="the virtual host was deleted"
        )
        with ignoring("SESSION_NOT_FOUND"):
            await call.api.admin.close_connection(request, call.context)

    listing = ListConnectionsRequest(filter=ConnectionFilter(namespace=call.namespace))
    found = await call.all_pages(call.api.admin.list_connections, listing, "connections")
    own = [one for one in found if one.namespace == call.namespace]
    await for_each(own, close, _AT_ONCE)


async def _delete_queues(call: ManagementCall) -> None:
    async def delete(info: queues_pb2.QueueInfo) -> None:
        request = queues_pb2.DeleteQueueRequest(
            name=info.name, namespace=info.namespace, force=True
        )
        await call.api.queues.delete_queue(request, call.context)

    def has_foreign_topic(info: queues_pb2.QueueInfo) -> bool:
        return info.topic != call.context.queue_key(info.name, info.namespace)

    # Deleting a queue deletes its topic only if no other queue uses it. So the queues on the topics
    # of others go first, and then all the rest.
    for is_last_pass in (False, True):
        request = queues_pb2.ListQueuesRequest(**call.scope)
        async for page in call.pages(call.api.queues.list_queues, request):
            due = (info for info in page.queues if is_last_pass or has_foreign_topic(info))
            await for_each(due, delete, _AT_ONCE)


async def _delete_remnants(call: ManagementCall) -> None:
    request = provisioning.ListResourcesRequest(namespaces=[call.namespace])
    async for page in call.pages(call.api.provisioning.list_resources, request):
        for name in {one.topic: None for one in page.resources if _is_left_by_queue(one)}:
            with ignoring("TOPIC_NOT_FOUND"):
                await call.api.admin.delete_topic(DeleteTopicRequest(name=name), call.context)


async def _delete_routing(call: ManagementCall) -> None:
    namespace = call.namespace
    for exchange in await all_exchanges(call):
        if not exchange.predeclared:
            deletion = routing_pb2.DeleteExchangeRequest(name=exchange.name, namespace=namespace)
            await call.api.routing.delete_exchange(deletion, call.context)
    for binding in await stored_bindings(call):  # These connect predeclared exchanges.
        unbinding = routing_pb2.UnbindRequest(namespace=namespace, bindings=[binding])
        await call.api.routing.unbind(unbinding, call.context)
    for policy in await call.policies():
        request = DeletePolicyRequest(
            namespace=namespace, name=policy.name, is_operator=policy.is_operator
        )
        await call.api.policies.delete_policy(request, call.context)
