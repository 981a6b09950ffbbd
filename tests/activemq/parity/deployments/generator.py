"""Turns a seed into the steps of a JMS deployment, with settings from ActiveMQ's documentation."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count

from tests.activemq.parity.deployments import steps as s
from tests.deployments.choices import Choices, Repertoire
from tests.deployments.model import Step

MODES = ("auto", "client", "individual", "transacted")
OUTCOMES = ("acknowledge", "reject", "undo", "release", "fail")
WILDCARDS = ("queue://@.q.*", "queue://@.q.>", "queue://@.*.a", "topic://@.t.*", "topic://@.t.a.>")
SELECTORS = (
    *("color = 'red'", "color <> 'red'", "color IS NULL", "color = ''", "color LIKE 'b%'"),
    *("size > 5", "size IS NULL OR size BETWEEN 0 AND 3", "JMSPriority >= 4"),
    *("JMSType = 'order'", "JMSType IS NULL", "JMSCorrelationID IS NOT NULL"),
    *("JMSDeliveryMode = 'PERSISTENT'", "JMSXGroupID IS NULL", "JMSExpiration = 0"),
)
PROPERTIES = {
    "color": ("red", "blue", ""),
    "size": (0, 3, 8, "8"),
    "urgent": (True, False),
    "JMSType": ("order", ""),
    "JMSCorrelationID": ("request-1", ""),
    "JMSReplyTo": ("queue://@.replies", "topic://@.replies"),
    "JMSXGroupID": ("g1", "g2", ""),
    "JMSXGroupSeq": (1, 2, -1),
}
# ActiveMQ takes these headers for the fields of the same names.
STOMP_PROPERTIES = {
    "JMSPriority": (1, 8),
    "JMSDeliveryMode": ("PERSISTENT", "NON_PERSISTENT"),
    "JMSExpiration": (0, 9_000_000_000_000),
}
CONSUMER_OPTIONS = {
    "prefetchSize": (500,),
    "dispatchAsync": ("true", "false"),
    "exclusive": ("true", "true", "false"),
    "priority": (0, 10),
    "noLocal": ("true", "false"),
    "selector": ("color IS NULL",),
}
RARE_CONSUMER_OPTIONS = {
    "retroactive": ("true", "false"),
    "maximumPendingMessageLimit": (0, 100),
    "misspelled": ("true",),
}
PRODUCER_OPTIONS = {"producer.dispatchAsync": ("true",), "consumer.exclusive": ("true",)}
# ActiveMQ ignores these. No deployment reaches their limits, so honouring them changes nothing.
RABBITMQ_QUEUE_HEADERS = {
    "x-max-length": (10_000, 20_000, "many"),
    "x-expires": (s.LONG_MS, 0),
    "x-queue-type": ("classic", "lazy"),
    "x-max-priority": (9,),
    "x-queue-name": ("shared",),
    "durable": ("true",),
    "auto-delete": ("false",),
    "exclusive": ("true", "false"),
}
RABBITMQ_DEAD_LETTERS = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "ActiveMQ.DLQ"}
PORTABLE_PREFETCH = {"prefetch-count": 500, "activemq.prefetchSize": 500}

Steps = Iterator[Step]


def generate(seed: int, length: int = 40) -> list[Step]:
    choices = Choices(seed, Repertoire(s.PROTOCOLS, s.PROTOCOLS, origins=()))
    source = _StepSource(choices)
    steps: list[Step] = []
    while len(steps) < length:
        steps += source.draw()
    steps = [_with_rabbitmq_headers(step, choices) for step in steps]
    if any(isinstance(one, s.Subscribe) and one.protocol == s.STOMP for one in steps):
        # ActiveMQ drops a STOMP connection that acknowledges a message with an id of Qpid JMS.
        return [replace(one, has_id=False) if isinstance(one, s.Send) else one for one in steps]
    return steps


def _with_rabbitmq_headers(step: Step, choices: Choices) -> Step:
    """Makes some STOMP frames those of a client that is written for both brokers."""
    is_stomp = isinstance(step, s.Send | s.Subscribe) and step.protocol == s.STOMP
    if not (is_stomp and choices.sometimes("portable clients", 0.7, 0.8)):
        return step
    headers = choices.table(RABBITMQ_QUEUE_HEADERS, 0.6)
    if choices.sometimes("dead-letter headers", 0.6):
        headers |= RABBITMQ_DEAD_LETTERS
    if isinstance(step, s.Subscribe):
        return replace(step, stomp_headers=headers | PORTABLE_PREFETCH)
    return step if step.through else replace(step, properties=step.properties | headers)


class _StepSource:
    def __init__(self, choices: Choices) -> None:
        self._choices = choices
        self._random = choices.random
        self._numbers = count()
        self._open: dict[str, s.Subscribe] = {}
        self._durables: dict[str, s.Subscribe] = {}
        self._queues = self._random.sample(s.QUEUES, 2)
        self._destinations = self._queues + self._random.sample(s.TOPICS, 2)

    def draw(self) -> Steps:
        weights = {self._send: 8, self._browse: 1.5}
        if len(self._open) < 3:
            weights[self._subscribe] = 5
        if self._open:
            weights |= {self._consume: 9, self._disconnect: 2.5}
        if self._choices.is_on("deletions"):
            weights[self._delete] = 1.5
        (kind,) = self._random.choices(list(weights), list(weights.values()))
        return kind()

    def _address(self, plain: str, *, is_target: bool = False) -> str:
        """Returns an address that includes a queue or topic. Wildcards are for consumers."""
        wildcards = [one for one in WILDCARDS if plain in s.named_by(one)]
        if wildcards and not is_target and self._choices.sometimes("wildcards", 0.25):
            return self._random.choice(wildcards)
        # Whether ActiveMQ takes a second copy in one queue for a duplicate is a matter of timing.
        apart = [one for one in self._destinations if not s.reached_by(one) & s.reached_by(plain)]
        other = self._random.choice(apart)
        # ActiveMQ delivers nothing from a virtual topic's queue to a consumer of a composite.
        is_readable = (other in s.QUEUES) == (
            plain in s.QUEUES
        ) and "Consumer." not in plain + other
        if (is_target or is_readable) and self._choices.sometimes("composites", 0.3):
            return f"{plain},{other}"
        return plain

    def _optional(self, name: str, chance: float, values, default):
        return self._random.choice(values) if self._choices.sometimes(name, chance) else default

    def _send(self, reader: s.Subscribe | None = None) -> Steps:
        choices = self._choices
        targets = sorted(s.named_by(reader.address)) if reader else self._destinations
        target = self._random.choice(targets)
        if target in s.VIRTUAL_QUEUES and self._random.random() < 0.7:
            target = s.VIRTUAL_TOPIC
        protocol = choices.pick("publisher", s.PROTOCOLS)
        through = self._optional("own messages", 0.3, [reader.consumer], "") if reader else ""
        address = self._address(target, is_target=True)
        properties = choices.table(PROPERTIES, 0.5)
        # A delayed message creates its queue at once in quorumq, and when it is due in ActiveMQ.
        # That shows in a virtual topic's queue, which collects messages from its creation on.
        if "Consumer." not in address and choices.sometimes("delays", 0.08):
            properties["AMQ_SCHEDULED_DELAY"] = s.LONG_MS
        if protocol == s.STOMP and not through:
            properties |= choices.table(STOMP_PROPERTIES, 0.15)
        yield s.Send(
            address,
            tuple(f"m{next(self._numbers):03}" for _ in range(self._random.randint(1, 3))),
            protocol,
            through,
            options=choices.table(PRODUCER_OPTIONS, 0.05),
            properties=properties,
            jms_priority=self._optional("priorities", 0.5, (0, 2, 7, 9), 4),
            ttl_ms=self._optional("expiry", 0.4, (s.BRIEF_MS, s.LONG_MS), 0),
            is_persistent=not choices.sometimes("transient messages", 0.4),
            is_binary=choices.sometimes("bytes", 0.4),
            is_anonymous=choices.sometimes("anonymous producers", 0.4),
            transaction=self._optional("transactions", 0.25, ("commit", "commit", "undo"), ""),
        )

    def _subscribe(self) -> Steps:
        choices = self._choices
        plain = self._random.choice(self._destinations)
        options = choices.table(CONSUMER_OPTIONS, 0.2) | choices.table(RARE_CONSUMER_OPTIONS, 0.06)
        step = s.Subscribe(
            f"@-c{next(self._numbers)}",
            self._address(plain),
            choices.pick("consumer", s.PROTOCOLS),
            choices.pick("mode", MODES),
            selector=self._optional("selectors", 0.4, SELECTORS, ""),
            options=options if choices.is_on("destination options") else {},
            prefetch=self._optional("prefetch", 0.4, (0, 1, 2), None),
            is_durable=plain in s.TOPICS and choices.sometimes("durables", 0.6, 0.7),
            is_no_local=plain in s.TOPICS and choices.sometimes("own messages", 0.4),
        )
        offline = [one for name, one in self._durables.items() if name not in self._open]
        if offline and self._random.random() < 0.6:
            step = self._resumed(self._random.choice(offline), step)
        if step.is_durable:
            self._durables[step.consumer] = step
        if step.address in s.QUEUES and choices.sometimes("standbys", 0.3):
            preference = self._random.choice(({"exclusive": "true"}, {"priority": 10}))
            first = s.Subscribe(f"{step.consumer}-first", step.address, step.protocol)
            self._open[first.consumer] = replace(first, options=preference)
            yield self._open[first.consumer]
        self._open[step.consumer] = step
        yield step

    def _resumed(self, earlier: s.Subscribe, drawn: s.Subscribe) -> s.Subscribe:
        if drawn.is_durable and self._choices.sometimes("changed durables", 0.7):
            return replace(drawn, consumer=earlier.consumer)
        return replace(earlier, protocol=drawn.protocol, mode=drawn.mode)

    def _consume(self) -> Steps:
        reader = self._random.choice(list(self._open.values()))
        if self._random.random() < 0.6:
            yield from self._send(reader)
        yield s.Receive(reader.consumer)
        if self._random.random() < 0.3:
            yield from self._send(reader)
        if self._random.random() < 0.8:
            yield s.Settle(
                reader.consumer,
                self._choices.pick("outcome", OUTCOMES),
                is_partial=self._random.random() < 0.4,
                then_browses=self._choices.sometimes("browsing consumers", 0.5),
            )

    def _disconnect(self) -> Steps:
        name = self._random.choice(list(self._open))
        del self._open[name]
        yield s.Disconnect(name, cancels_first=self._random.random() < 0.5)

    def _browse(self) -> Steps:
        yield s.Browse(
            self._random.choice((*self._queues, s.DEAD_LETTERS)),
            self._choices.pick("browser", s.PROTOCOLS),
            self._optional("selectors", 0.4, SELECTORS, ""),
        )

    def _delete(self) -> Steps:
        offline = [name for name in self._durables if name not in self._open]
        if offline and self._random.random() < 0.5:
            yield s.Unsubscribe(self._random.choice(offline), self._random.choice(s.PROTOCOLS))
        else:
            yield s.Delete(self._random.choice(self._queues))
