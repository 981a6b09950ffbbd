"""Reads from the catalog where the messages of one endpoint can go next. It keeps no state.

    Endpoint   Forwards                  Other routes
    exchange   its alternate exchanges   its bindings
    queue      its dead-letter targets   the topic that stores it, if that has another name

A new way for messages to move without a binding must be added here, or deny entries will miss it.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from node.api.auth.deny_rules import (
    FORWARDING_BINDINGS_MAX,
)
from node.api.auth.forwards.endpoints import (
    Endpoint,
    Forward,
    all_queues,
    destination_of,
    exclusive_queues,
    topic_endpoint,
)
from node.base.rpc.errors import ignoring
from node.base.work.steps import Steps
from node.delivery.dead_letters.targets import address_of, senders_in
from node.messaging.queues.transient.directory import TransientDirectory
from node.messaging.routing.router import resource_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_inert
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.queues import exclusive_config, settings_with_policies
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE, NAME_BYTES_MAX, full_name
from node.v1.transient_pb2 import TransientQueueDefinition
from quorumq.v1.policies_pb2 import Policy


class Routes(NamedTuple):
    forwards: tuple[Forward, ...]
    following: list[Endpoint]  # the destinations of all routes, including the forwards
    is_outdated: bool = False  # The catalog has changed between the steps that read them.


def read_routes(catalog: TopicCatalog, endpoint: Endpoint) -> Steps[Routes]:
    if endpoint.is_exchange:
        return _exchange_routes(catalog, endpoint)
    return (yield from _queue_routes(catalog, endpoint))


def targets_of_policy(catalog: TopicCatalog, policy: Policy) -> list[Endpoint]:
    """Returns where the queues and exchanges that match a policy forward to."""
    given = policy.settings
    key = given.dead_letter_routing_key
    dead_letters = _targets(catalog, policy.namespace, given.dead_letter_exchange, key)
    return dead_letters + _targets(catalog, policy.namespace, given.alternate_exchange, None)


def _exchange_routes(catalog: TopicCatalog, endpoint: Endpoint) -> Routes:
    exchange = catalog.exchange(endpoint.namespace, endpoint.name)
    alternates = list[Endpoint]()
    for name in alternates_of(catalog, exchange) if exchange else ():
        alternates += _targets(catalog, endpoint.namespace, name, None) or [
            all_queues(endpoint.namespace)
        ]
    bindings = catalog.bindings_from(endpoint.namespace, endpoint.name)
    forwards = tuple(Forward(endpoint, to) for to in alternates)
    return Routes(forwards, [*map(destination_of, bindings.values()), *alternates])


def _queue_routes(catalog: TopicCatalog, endpoint: Endpoint) -> Steps[Routes]:
    """Takes a step for each subscription, of which a topic may have many."""
    forwards = list[Forward]()
    following = list[Endpoint]()
    queue = catalog.object_by_name(QUEUE_KIND, endpoint.resource)
    stored_in = catalog.topic_by_id(queue.topic_id) if queue else None
    if stored_in is not None and stored_in.name != endpoint.resource:
        following.append(topic_endpoint(stored_in.name))
    if queue is not None and not queue.topic_id:
        forwards += _exclusive_dead_letters(catalog, endpoint, queue)
    rows = _senders(catalog, endpoint)
    for row in rows:
        forwards += _dead_letters(catalog, endpoint, row)
        yield
    following += (one.target for one in forwards)
    return Routes(tuple(forwards), following, is_outdated=rows != _senders(catalog, endpoint))


def _senders(catalog: TopicCatalog, endpoint: Endpoint) -> list[Subscription]:
    topic = catalog.topic_by_name(endpoint.resource)
    return [] if topic is None or is_inert(topic) else senders_in(catalog, topic)


def _dead_letters(catalog: TopicCatalog, source: Endpoint, row: Subscription) -> list[Forward]:
    settings = settings_with_policies(catalog, row)
    targets = []
    key = None
    if settings.dead_letter_topic:
        with ignoring("BAD_NAME"):  # Only a restore can store an unchecked name.
            targets.append(topic_endpoint(full_name(settings.dead_letter_topic)))
    if settings.rules is not None and settings.rules.dead_letter_exchange is not None:
        key = settings.rules.dead_letter_routing_key
        targets += _targets(catalog, source.namespace, settings.rules.dead_letter_exchange, key)
        if not settings.rules.dead_letter_exchange and key is None:
            # Each letter goes to the queue that is named like the key with which it came.
            # Before it is sent, that queue records the denied sources, unless it is exclusive.
            targets.append(exclusive_queues(source.namespace))
            bindings = catalog.bindings_to(row).values()
            for binding in islice(bindings, FORWARDING_BINDINGS_MAX):
                targets += _targets(catalog, source.namespace, "", binding.routing_key)
    if not settings.keeps_dead_letters:  # A JMS or STOMP consumer may reject its messages.
        targets += _targets(catalog, source.namespace, "", DEAD_LETTER_QUEUE)
    queue = catalog.queue_object_of(row.subscription_id) if targets else None
    return [Forward(source, to, key, row.name, queue.name if queue else "") for to in targets]


def _exclusive_dead_letters(
    catalog: TopicCatalog, source: Endpoint, row: StoredObject
) -> list[Forward]:
    queue = TransientDirectory(catalog).get(row.name)
    if queue is None or not queue.token:  # A restore has stored an invalid definition.
        return []
    declared = TransientQueueDefinition.FromString(row.value).config
    matched = policies_of(catalog).matching(queue.subject(catalog, declared))
    config, _ = exclusive_config(declared, matched)
    key = config.dead_letter_routing_key if config.HasField("dead_letter_routing_key") else None
    targets = _targets(catalog, source.namespace, config.dead_letter_exchange, key)
    if config.HasField("dead_letter_exchange") and not config.dead_letter_exchange and key is None:
        targets.append(all_queues(source.namespace))
    return [Forward(source, to, key) for to in targets]


def _targets(
    catalog: TopicCatalog, namespace: str, exchange: str, key: str | None
) -> list[Endpoint]:
    """Without a key, the default exchange is skipped, because the messages choose the queue."""
    if len((exchange or key or "").encode()) > NAME_BYTES_MAX:  # Only a restore can store that.
        return []
    if exchange:
        return [Endpoint(namespace, exchange, True)]
    if not key:
        return []
    names = resource_of(namespace, key), address_of(catalog, namespace, key).topic
    return [topic_endpoint(name) for name in dict.fromkeys(names) if name]
