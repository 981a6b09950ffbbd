"""Reads a deployment's topology and effective settings from the broker, and routes by them.

The parity suites decide whether those settings are right. Here the broker must act on them.
"""

from dataclasses import dataclass, field
from itertools import product
from math import inf

from quorumq.v1 import queues_pb2 as queues
from quorumq.v1 import routing_pb2 as routing

PREFIX = "app-"
DEFAULT_DEAD_LETTERS = "ActiveMQ.DLQ"
SELECTOR = "colour = 'red'"
# The vocabulary's values are far below these, or out of a run's reach.
_TTL_MS_MAX = 60_000
_BYTES_MAX = 1_000
_DELIVERIES_MAX = 10


@dataclass(frozen=True)
class QueueSettings:
    """A queue is never full with fewer messages than `capacity`."""

    is_stream: bool = False
    is_filtered: bool = False
    is_single_active: bool = False
    groups_by_key: bool = False
    expires_messages: bool = False
    limits_deliveries: bool = False
    capacity: float = inf
    refuses: bool = False
    dead_letters_refused: bool = False
    dead_letter_exchange: str | None = None
    dead_letter_key: str | None = None
    drops_dead_letters: bool = False
    retention_ms: float = inf

    def groups(self, message):
        return message.has_group or (self.groups_by_key and message.has_key)

    def excludes(self, message):
        return self.is_filtered and message.headers.get("colour") != "red"


@dataclass
class Configuration:
    """`exchanges` has each one's type and alternate exchange."""

    queues: dict = field(default_factory=dict)
    exchanges: dict = field(default_factory=dict)
    bindings: list = field(default_factory=list)

    def routes(self, exchange, key, headers, path=()):
        """Returns the possible sets of queues. Only a consistent-hash exchange has several."""
        if not exchange:
            return [{key} & self.queues.keys()]
        if exchange in path or exchange not in self.exchanges:
            return [set()]
        kind, alternate = self.exchanges[exchange]
        path = (*path, exchange)
        branches = [
            [{one.queue}] if one.queue else self.routes(one.exchange, key, headers, path)
            for one in self.bindings
            if one.source == exchange and _matches(kind, one, key, headers)
        ]
        if not branches and alternate:
            return self.routes(alternate, key, headers, path)
        if branches and kind == routing.EXCHANGE_TYPE_CONSISTENT_HASH:
            return [route for branch in branches for route in branch]
        return [set().union(*chosen) for chosen in product(*branches)]

    def dead_letter_routes(self, settings, key, headers):
        """Returns the routing key of a dead letter, and its possible sets of queues."""
        if settings.dead_letter_exchange is None:
            return key, [set()]
        if settings.dead_letter_key is not None:
            key = settings.dead_letter_key
        return key, self.routes(settings.dead_letter_exchange, key, headers)

    def sources_of(self, name):
        """Returns the name with all queues and exchanges that feed it, whatever the keys of the
        messages. Dead letters with a fixed key follow only the bindings that match it."""
        links = [(one.source, one.queue or one.exchange) for one in self.bindings]
        links += [(source, alternate) for source, (_, alternate) in self.exchanges.items()]
        for source, one in self.queues.items():
            exchange, key = one.dead_letter_exchange, one.dead_letter_key
            if exchange and key:
                links += [(source, to) for to in set().union(*self.routes(exchange, key, {}))]
            elif exchange is not None:
                links.append((source, exchange or key))
        return upstream(name, links)


def upstream(name, links):
    """Returns the name with all that lead to it through pairs of a source and a target."""
    found = {name}
    while more := {source for source, target in links if target in found} - found:
        found |= more
    return found


def _matches(kind, binding, key, headers):
    if kind == routing.EXCHANGE_TYPE_DIRECT:
        return binding.routing_key == key
    if kind == routing.EXCHANGE_TYPE_TOPIC:
        return _matches_words(_words(binding.routing_key), _words(key))
    if kind == routing.EXCHANGE_TYPE_HEADERS:
        wanted = {one.name: one.value.decode() for one in binding.arguments}
        combine = any if wanted.pop("x-match", "all").startswith("any") else all
        return combine(headers.get(name) == value for name, value in wanted.items())
    return True


def _words(key):
    return key.split(".") if key else []


def _matches_words(pattern, words):
    if pattern[:1] == ["#"]:
        return any(_matches_words(pattern[1:], words[at:]) for at in range(len(words) + 1))
    if not pattern or not words:
        return pattern == words
    return pattern[0] in ("*", words[0]) and _matches_words(pattern[1:], words[1:])


async def read_configuration(client):
    found = Configuration({DEFAULT_DEAD_LETTERS: QueueSettings()})
    for queue in await client.routing.list_queues(namespace="default", prefix=PREFIX):
        effective = await client.policies.get_effective_settings(queue=queue.name)
        found.queues[queue.name] = _queue_settings(queue.config, effective.settings)
    for exchange in await client.routing.list_exchanges(namespace="default", prefix=PREFIX):
        effective = await client.policies.get_effective_settings(exchange=exchange.name)
        found.exchanges[exchange.name] = exchange.config.type, effective.settings.alternate_exchange
    bindings = await client.routing.list_bindings(namespace="default")
    found.bindings = [one for one in bindings if one.source.startswith(PREFIX)]
    return found


def retention_ms(settings):
    return settings.retention_ms if settings.retention_ms > 0 else inf


def _queue_settings(config, settings):
    if config.stream:
        return QueueSettings(is_stream=True, retention_ms=retention_ms(settings))
    given = {one.name: value for one, value in settings.ListFields()}
    # The size of a body depends on its protocol.
    limits_bytes = given.get("length_bytes_max", inf) < _BYTES_MAX
    only_refuses = settings.overflow == queues.QUEUE_OVERFLOW_REJECT_PUBLISH
    dead_letters_refused = settings.overflow == queues.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
    return QueueSettings(
        is_filtered=bool(config.selector),
        is_single_active=config.single_active_consumer,
        groups_by_key=config.message_groups,
        expires_messages=given.get("message_ttl_ms", inf) < _TTL_MS_MAX,
        limits_deliveries=given.get("delivery_limit", inf) < _DELIVERIES_MAX,
        capacity=0 if limits_bytes else given.get("length_max", inf),
        refuses=only_refuses or dead_letters_refused,
        dead_letters_refused=dead_letters_refused,
        dead_letter_exchange=given.get("dead_letter_exchange"),
        dead_letter_key=given.get("dead_letter_routing_key"),
        drops_dead_letters=settings.dead_letter_strategy
        == queues.DEAD_LETTER_STRATEGY_AT_MOST_ONCE,
    )
