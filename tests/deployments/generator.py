"""Turns a seed into a deployment: a topology, traffic, and changes while messages wait."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count

from tests.deployments import model as m
from tests.deployments import vocabulary as v
from tests.deployments.choices import Choices, Repertoire
from tests.deployments.topology import Topology

Steps = Iterator[m.Step]


def generate(seed: int, repertoire: Repertoire, length: int = 30) -> m.Deployment:
    """Returns a deployment with at least `length` steps after its setup."""
    source = _StepSource(Choices(seed, repertoire))
    setup = tuple(step for step in source.setup() if type(step) not in repertoire.without)
    steps: list[m.Step] = []
    while len(steps) < length:
        steps += [step for step in source.draw() if type(step) not in repertoire.without]
    return m.Deployment(setup, (*steps, *source.recovery()))


class _StepSource:
    def __init__(self, choices: Choices) -> None:
        self._choices = choices
        self._random = choices.random
        self._repertoire = choices.repertoire
        self._topology = Topology(choices)
        self._numbers = count()
        self._consumers: list[str] = []
        self._filled: list[str] = []
        self._revoked: list[m.Revoke] = []
        self._unavailable: list[str] = []
        # Each kind of step has a weight, and the share of the seeds that use it.
        kinds = (
            (m.Publish, self._publish, 12, 1),
            (m.Take, self._take, 9, 1),
            (m.Subscribe, self._use_consumer, 12, 0.6),
            (m.DeclareQueue, self._declare_again, 1, 0.5),
            (m.DeleteQueue, self._replace_queue, 1.5, 0.5),
            (m.Purge, self._purge, 0.5, 0.5),
            (m.DeleteExchange, self._replace_exchange, 0.7, 0.5),
            (m.Bind, self._change_binding, 2, 0.5),
            (m.SetPolicy, self._change_policy, 2.5, 0.6),
            (m.Revoke, self._change_right, 2.5, 0.5),
            (m.LoseMajority, self._change_majority, 1.5, 0.5),
            (m.Restore, self._restore, 0.7, 0.5),
            (m.Reimport, lambda: [m.Reimport()], 0.5, 0.5),
        )
        self._weights = {
            draw: weight
            for kind, draw, weight, share in kinds
            if choices.is_on(kind.__name__, share)
        }

    def setup(self) -> Steps:
        topology = self._topology
        yield from map(topology.exchange, topology.exchange_names)
        # Bindings are drawn first, so that dead-letter routing keys can match them.
        bindings = [one for name in topology.exchange_names for one in self._bindings(name)]
        resources: list[m.Step] = [topology.queue(name) for name in topology.queue_names]
        if self._change_policy in self._weights:
            resources += [topology.policy() for _ in range(self._random.randint(1, 3))]
        self._random.shuffle(resources)
        yield from resources
        yield from bindings

    def draw(self) -> Steps:
        (kind,) = self._random.choices(list(self._weights), list(self._weights.values()))
        return kind()

    def recovery(self) -> Steps:
        while self._unavailable:
            yield m.RegainMajority(self._unavailable.pop())

    def _bindings(self, exchange: str) -> list[m.Bind]:
        return [self._topology.binding(exchange) for _ in range(self._random.randint(1, 3))]

    def _is_restricted(self) -> bool:
        return self._choices.sometimes("Revoke", 0.4)

    def _queue_in_use(self) -> str:
        if self._filled and self._random.random() < 0.7:
            return self._random.choice(self._filled[-3:])
        return self._random.choice(self._topology.queue_names)

    def _outcome(self) -> str:
        if "reject" in self._repertoire.outcomes and self._random.random() < 0.4:
            return "reject"
        return self._choices.pick("outcome", self._repertoire.outcomes)

    def _publish(self) -> Steps:
        choices = self._choices
        if self._topology.exchange_names and self._random.random() < 0.35:
            exchange = self._random.choice(self._topology.exchange_names)
            key = self._topology.routing_key(exchange)
        else:
            exchange = ""
            key = self._topology.busy_queue()
            self._filled.append(key)
        headers = choices.table(v.HEADERS | {"x-stream-filter-value": v.STREAM_FILTER_VALUES}, 0.5)
        for name in ("CC", "BCC"):
            if choices.sometimes(name, 0.15, 0.25):
                other = self._topology.routing_key(exchange) if exchange else self._queue_in_use()
                headers[name] = [other]
        transaction = ""
        if choices.sometimes("transactions", 0.2):
            transaction = self._random.choice(("commit", "commit", "rollback"))
        yield m.Publish(
            protocol=choices.pick("publisher", self._repertoire.publishers),
            key=key,
            bodies=tuple(f"m{next(self._numbers):03}" for _ in range(self._random.randint(1, 3))),
            exchange=exchange,
            properties=choices.table(v.PROPERTIES, 0.35),
            headers=headers,
            is_persistent=not choices.sometimes("transient messages", 0.4),
            address_form=choices.pick("address form", range(6)),
            transaction=transaction,
            is_restricted=self._is_restricted(),
        )

    def _take(self) -> Steps:
        if self._filled:
            protocol = self._choices.pick("consumer", self._repertoire.consumers)
            outcomes = tuple(self._outcome() for _ in range(self._random.randint(1, 3)))
            yield m.Take(protocol, self._queue_in_use(), outcomes, self._is_restricted())

    def _subscribe(self) -> m.Subscribe:
        queue = self._queue_in_use()
        arguments = self._choices.table(v.CONSUMER_ARGUMENTS, 0.3)
        if self._topology.queues[queue].type == "stream":
            arguments = self._choices.table(v.STREAM_CONSUMER_ARGUMENTS, 0.7)
        self._consumers.append(f"c{next(self._numbers)}")
        return m.Subscribe(
            consumer=self._consumers[-1],
            protocol=self._choices.pick("consumer", self._repertoire.consumers),
            queue=queue,
            prefetch=self._random.choice((1, 1, 2, 10)),
            arguments=arguments,
            is_browser=self._choices.sometimes("browsers", 0.3),
            is_restricted=self._is_restricted(),
        )

    def _use_consumer(self) -> Steps:
        if not self._consumers or (len(self._consumers) < 3 and self._random.random() < 0.2):
            yield self._subscribe()
            return
        consumer = self._random.choice(self._consumers)
        if self._random.random() < 0.2:
            self._consumers.remove(consumer)
            yield m.Disconnect(consumer, self._choices.sometimes("broken sockets", 0.5))
        elif self._choices.sometimes("Pause", 0.15):
            yield m.Pause(consumer)
        else:
            yield m.Settle(consumer, self._outcome())

    def _declare_again(self) -> Steps:
        name = self._random.choice(self._topology.queue_names)
        yield replace(self._topology.queues[name], origin=self._topology.origin())

    def _replace_queue(self) -> Steps:
        name = self._random.choice(self._unavailable or self._topology.queue_names)
        yield m.DeleteQueue(name)
        for _ in range(self._random.randrange(3)):
            yield from self._take()
        yield self._topology.queue(name)
        if self._random.random() < 0.7:
            yield from (one for one in self._topology.bindings if one.destination == name)

    def _purge(self) -> Steps:
        yield m.Purge(self._queue_in_use())

    def _replace_exchange(self) -> Steps:
        if self._topology.exchange_names:
            name = self._random.choice(self._topology.exchange_names)
            yield m.DeleteExchange(name)
            self._topology.bindings = [b for b in self._topology.bindings if b.exchange != name]
            yield from self._take()
            yield self._topology.exchange(name)
            yield from self._bindings(name)

    def _change_binding(self) -> Steps:
        if self._topology.bindings and self._random.random() < 0.5:
            yield m.Unbind(self._remove_any(self._topology.bindings))
        elif self._topology.exchange_names:
            yield self._topology.binding(self._random.choice(self._topology.exchange_names))

    def _change_policy(self) -> Steps:
        if self._topology.policies and self._random.random() < 0.4:
            policy = self._remove_any(self._topology.policies)
            yield m.DeletePolicy(policy.name, policy.is_operator)
        else:
            yield self._topology.policy()

    def _change_right(self) -> Steps:
        if self._revoked and self._random.random() < 0.25:
            revoked = self._remove_any(self._revoked)
            yield m.Grant(revoked.right, revoked.resource)
            return
        resource = self._queue_in_use()
        if self._topology.exchange_names and self._random.random() < 0.3:
            resource = self._random.choice(self._topology.exchange_names)
        self._revoked.append(m.Revoke(self._random.choice(("read", "read", "write")), resource))
        yield self._revoked[-1]

    def _change_majority(self) -> Steps:
        if self._unavailable:
            yield from self.recovery()
            return
        links = list(self._dead_letter_links()) or [self._topology.queue_names[:2]]
        source, target = self._random.choice(links)
        self._unavailable.append(target)
        yield m.LoseMajority(target)
        # An outage is short, so traffic and a change follow at once.
        self._filled += [source] * 3
        yield from (replace(one, exchange="", key=source) for one in self._publish())
        yield from self._take()
        changes = (self._replace_queue, self._move_bindings, self._change_policy)
        yield from self._random.choice(changes)()

    def _dead_letter_links(self) -> Iterator[tuple[str, str]]:
        for name, queue in self._topology.queues.items():
            exchange = queue.arguments.get("x-dead-letter-exchange")
            targets = [
                one.destination for one in self._topology.bindings if one.exchange == exchange
            ]
            if exchange == "":
                targets = [queue.arguments.get("x-dead-letter-routing-key")]
            yield from (
                (name, one) for one in targets if one != name and one in self._topology.queues
            )

    def _move_bindings(self) -> Steps:
        """Gives the bindings of an unavailable queue to another, and replaces the former."""
        name = self._unavailable[-1]
        other = self._random.choice([one for one in self._topology.queue_names if one != name])
        for at, binding in enumerate(self._topology.bindings):
            if binding.destination == name:
                self._topology.bindings[at] = replace(binding, destination=other)
                yield self._topology.bindings[at]
        yield from self._replace_queue()

    def _restore(self) -> Steps:
        yield m.Restore(self._queue_in_use(), f"@copy{next(self._numbers)}")

    def _remove_any(self, items: list):
        return items.pop(self._random.randrange(len(items)))
