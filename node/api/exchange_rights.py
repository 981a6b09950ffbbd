"""States the permissions on exchanges, which ACL entries name like topics."""

from __future__ import annotations

from node.auth.permissions import Action, Permission
from node.metadata.routing_model import DEFAULT_EXCHANGE
from node.routing.router import RoutedQueue, resource_of

# The name under which RabbitMQ's tools show the default exchange.
_DEFAULT_RESOURCE = "amq.default"


def exchange_right(action: Action, namespace: str, exchange: str) -> Permission:
    """A right on one subscription of a topic with the same name does not suffice."""
    return Permission(action, resource_of(namespace, exchange or _DEFAULT_RESOURCE))


def forwarding_right(namespace: str, exchange: str) -> Permission:
    """Returns what a caller needs to name an alternate or dead-letter exchange.

    The default exchange leads to every queue, so only an entry for the whole namespace covers it.
    """
    if exchange == DEFAULT_EXCHANGE:
        return Permission(Action.PRODUCE, f"{namespace}/*")
    return exchange_right(Action.PRODUCE, namespace, exchange)


def describe_right(queue: RoutedQueue) -> Permission:
    return Permission(Action.DESCRIBE, queue.resource, queue.subscription)
