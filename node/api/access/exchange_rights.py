"""States the permissions on exchanges, which ACL entries name like topics."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.messaging.routing.router import Route, RoutedQueue, resource_of
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.queues_pb2 import QueueConfig

# The name under which RabbitMQ's tools show the default exchange.
_DEFAULT_RESOURCE = "amq.default"


def exchange_right(action: Action, namespace: str, exchange: str) -> Permission:
    """Returns a right on an exchange. A right on one subscription of a topic with the same name
    does not grant it."""
    return Permission(action, resource_of(namespace, exchange or _DEFAULT_RESOURCE))


def forwarding_right(namespace: str, exchange: str) -> Permission:
    """Returns what a caller needs to name an alternate or dead-letter exchange, or to bind one.

    The default exchange leads to every queue, so only an entry for the whole namespace covers it.
    """
    if exchange == DEFAULT_EXCHANGE:
        return Permission(Action.PRODUCE, f"{namespace}/*")
    return Permission(
        Action.PRODUCE, resource_of(namespace, exchange), exchange=(namespace, exchange)
    )


def dead_letter_rights(
    catalog: TopicTables, namespace: str, config: QueueConfig
) -> Iterator[Permission]:
    """Yields what a caller needs for a queue's dead-letter exchange, if it has one.

    With a fixed routing key, the default exchange leads to one queue only.
    """
    if not config.HasField("dead_letter_exchange"):
        return
    if config.dead_letter_exchange != DEFAULT_EXCHANGE or not config.dead_letter_routing_key:
        yield forwarding_right(namespace, config.dead_letter_exchange)
        return
    key = resource_of(namespace, config.dead_letter_routing_key)
    queue = catalog.object_by_name(QUEUE_KIND, key)
    topic = None if queue is None else catalog.topic_by_id(queue.topic_id)
    yield Permission(Action.PRODUCE, key if topic is None else topic.name, alias=key)


def route_effects(route: Route) -> Iterator[Permission]:
    """Yields the `Permission.effects` of publishing along a route. The publisher needs a grant only
    on the first exchange, but none of these may be denied."""
    for name in route.exchanges:
        if name != DEFAULT_EXCHANGE:
            yield exchange_right(Action.PRODUCE, route.exchange.namespace, name)
    redrives = (queue.redrive for queue in route.destinations if queue.redrive is not None)
    for queue in chain(route.destinations, redrives):
        if queue.resource:
            key = resource_of(route.exchange.namespace, queue.name) if queue.subscription else ""
            yield Permission(Action.PRODUCE, queue.resource, alias=key)


def describe_right(queue: RoutedQueue) -> Permission:
    return Permission(Action.DESCRIBE, queue.resource, queue.subscription)


def may_describe(context: RequestContext, queue: RoutedQueue) -> bool:
    return context.has(describe_right(queue))
