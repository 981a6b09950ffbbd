"""Decides which virtual hosts a connection may open, for every protocol that can name one.

STOMP and MQTT name theirs in a field that other clients use for something else: ActiveMQ's send a
host name in STOMP's `host`, and an MQTT user name may contain a colon. Such a field selects a
virtual host if `is_known`. Otherwise it may be mistyped or deleted, and ignoring it would give the
client the messages of `/`. So once `any_defined`, the protocol ignores the field only if it can
tell that something else was meant.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.vhosts import namespace_of, vhost_of
from node.protocols.connection.login import Login
from node.protocols.connection.server import ServerParts


class UnknownVirtualHost(Exception):
    def __init__(self, vhost: str) -> None:
        super().__init__(f"the virtual host {vhost[:200]!r} does not exist")


def defined(node: ServerParts) -> Iterator[str]:
    yield from node.config.amqp_virtual_hosts
    yield from map(vhost_of, node.api.virtual_hosts.defined())


def any_defined(node: ServerParts) -> bool:
    return any(defined(node))


async def is_known(
    node: ServerParts, name: str, context: RequestContext, *, may_be_new: bool = True
) -> bool:
    """Returns whether a virtual host of this name is defined or in use. With `may_be_new`, it asks
    the controller before it returns False."""
    hosts = node.api.virtual_hosts
    try:
        namespace = namespace_of(name)
    except RequestRefused:
        return False
    if name in node.config.amqp_virtual_hosts or await hosts.exists(namespace, context):
        return True
    return may_be_new and await hosts.refresh(context) and await hosts.exists(namespace, context)


async def may_open(node: ServerParts, vhost: str, context: RequestContext) -> bool:
    """Raises RequestRefused if the name is invalid, or the answer is not known now."""
    if listed := node.config.amqp_virtual_hosts:
        return vhost in listed
    return bool(vhost) and await node.api.virtual_hosts.may_open(namespace_of(vhost), context)


async def enter(node: ServerParts, vhost: str, login: Login) -> None:
    """Moves a client that has logged in from the default namespace to that of a virtual host.

    Raises UnknownVirtualHost or RequestRefused.
    """
    namespace = namespace_of(vhost)
    if namespace == DEFAULT_NAMESPACE:
        return
    if not await may_open(node, vhost, login.new_context()):
        raise UnknownVirtualHost(vhost)
    async with node.api.virtual_hosts.opening(namespace, login.new_context()):
        login.context.namespace = namespace
