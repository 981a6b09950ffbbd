"""Names the ends of routes. A target is known by name, so it need not exist yet."""

from __future__ import annotations

from typing import NamedTuple

from node.messaging.routing.router import resource_of
from node.store.metadata.routing.model import StoredBinding
from node.store.metadata.topics.names import unescape


class Endpoint(NamedTuple):
    """Names a topic or queue as it is stored, or an exchange as clients know it."""

    namespace: str
    name: str
    is_exchange: bool = False

    @property
    def resource(self) -> str:
        if self.is_exchange:
            return resource_of(self.namespace, self.name)
        return f"{self.namespace}/{self.name}"


class Forward(NamedTuple):
    """Describes where a queue sends its dead letters, or an exchange what it cannot route."""

    source: Endpoint
    target: Endpoint
    routing_key: str | None = None  # Without one, messages keep their own.
    subscription: str | None = None
    alias: str = ""  # the key of the source queue


class Arrival(NamedTuple):
    """Names an endpoint that receives messages, and their routing key if they all have the same."""

    endpoint: Endpoint
    routing_key: str | None = None


def all_queues(namespace: str) -> Endpoint:
    """Stands for every queue, as the target of messages that the default exchange routes by their
    own keys. Clients cannot declare anything with this name."""
    return Endpoint(namespace, "amq.default", True)


def exclusive_queues(namespace: str) -> Endpoint:
    """Works like `all_queues`, but stands only for the exclusive queues that clients have named."""
    return Endpoint(namespace, "amq.default")


def topic_endpoint(resource: str) -> Endpoint:
    namespace, _, name = resource.partition("/")
    return Endpoint(namespace, name)


def exchange_endpoint(resource: str) -> Endpoint:
    namespace, _, name = resource.partition("/")
    return Endpoint(namespace, unescape(name) or name, True)


def destination_of(binding: StoredBinding) -> Endpoint:
    if binding.queue_key:
        return topic_endpoint(binding.queue_key)
    return Endpoint(binding.namespace, binding.destination, True)
