"""Draws random steps whose results do not depend on timing.

The protocol leaves some orders open, so a sequence keeps to these rules:

- A channel has at most one consumer, and a queue at most one active consumer.
- A dead-letter queue has one source, and nothing else publishes to it.
- Dead letters without a route never get one, since quorumq would then deliver them.
- Several messages are published at once only if no priority or length limit makes their fate
  depend on how fast a consumer takes them.

It also avoids the known differences: `basic.qos` is sent only while its channel has no consumer,
`basic.get` never competes with a single active or exclusive consumer, and a transaction is rolled
back if a queue was deleted during it, or if it settles messages and one of its own may find no
queue. `if_empty` is set only while the other connection holds no message.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

from tests.amqp.parity.probe import CHANNELS, CLOSE, QUEUES, MethodCall, call

Step = list[MethodCall]
_SOURCES, _EXCHANGES = QUEUES[:4], ("@x0", "@x1", "@x2")
_KEYS = ("", "a", "b", "a.b", "a.b.c", "b.a", "a..c")
_PATTERNS = (*_KEYS, "#", "#", "*", "a.*", "a.#", "#.c", "*.*", "#.b.#", "*.#")
_HEADERS = ({}, {"k": 1}, {"k": 2}, {"k": 1, "s": "v"}, {"s": "v"}, {"k": "1"}, {"x-k": 1})
# Portable clients also send ActiveMQ's settings, which RabbitMQ ignores.
_ACTIVEMQ_HEADERS = (
    {"AMQ_SCHEDULED_DELAY": 60_000},
    {"AMQ_SCHEDULED_CRON": "0 * * * *", "AMQ_SCHEDULED_REPEAT": 2},
    {"JMSExpiration": 1, "JMSPriority": 9},
    {"x-opt-delivery-period": 60_000},
)
_ACTIVEMQ_OPTIONS = (
    {"activemq.prefetchSize": 1},
    {"activemq.retroactive": True},
    {"selector": "k = 9"},
)
_MATCHES = ({}, *({"x-match": mode} for mode in ("all", "any", "all-with-x", "any-with-x")))
_DEAD_LETTERS = {
    "@q0": {"x-dead-letter-exchange": "@dlx"},
    "@q1": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "@dead1"},
}
_WITHOUT_ROUTE = (
    {"x-dead-letter-exchange": "@missing"},
    {"x-dead-letter-exchange": "@unbound"},
    {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "@missing"},
)


@dataclass
class DrawnChannel:
    mode: str = ""
    consumer: str = ""  # The queue, which is also the consumer tag.
    no_ack: bool = False
    is_exclusive: bool = False
    can_commit: bool = True
    has_settled: bool = False  # in the open transaction
    may_miss_queue: bool = False  # likewise
    has_rolled_back: bool = False  # It holds messages again whose tags it has forgotten.
    unacknowledged: list[int] = field(default_factory=list)

    @property
    def may_hold_messages(self) -> bool:
        return bool(self.unacknowledged) or self.has_settled or self.has_rolled_back


class StepSource:
    """Follows RabbitMQ's responses, so that most steps are valid."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._has_limits = seed % 2 == 1
        self._lacks_routes = seed % 4 >= 2  # Most dead letters then have nowhere to go.
        self._channels = {number: DrawnChannel() for number in CHANNELS}
        self._definitions: dict[str, dict[str, Any]] = {}
        self._bindings: list[tuple[str, dict[str, Any]]] = []
        self._counts: dict[str, tuple[int, int]] = {}
        self._single_active: set[str] = set()
        self._published = 0
        self._polled = ""  # the queue of the latest `basic.get`
        self._origins: dict[tuple[int, int], str] = {}  # the queues, by channel and delivery tag

    def prologue(self) -> list[Step]:
        dead_letters = [
            call(1, "Exchange.Declare", exchange="@dlx", exchange_type="fanout"),
            call(1, "Exchange.Declare", exchange="@unbound", exchange_type="direct"),
            *(call(1, "Queue.Declare", queue=queue, durable=True) for queue in QUEUES[4:]),
            call(1, "Queue.Bind", queue="@dead0", exchange="@dlx"),
        ]
        exchanges = [self._exchange_declaration(1, name) for name in _EXCHANGES]
        queues = [self._queue_declaration(1, name) for name in _SOURCES]
        self._counts = dict.fromkeys(_SOURCES, (0, 0))
        return [dead_letters, exchanges, queues, *(self._bind(3) for _ in range(6))]

    def draw(self) -> Step:
        weights = {
            self._publish: 30,
            self._get: 12,
            self._settle: 22,
            self._consume: 7,
            self._cancel: 4,
            self._bind: 6,
            self._unbind: 2,
            self._declare: 6,
            self._remove: 4,
            self._select: 4,
            self._end_transaction: 14,
            self._recover: 3,
            self._end_with_letter: 8 if self._lacks_routes else 0,
        }
        while True:
            (kind,) = self._random.choices(list(weights), list(weights.values()))
            if step := kind(self._random.choice(CHANNELS)):
                self._polled = step[-1].fields.get("queue", "")
                return step

    def follow(self, events: dict[str, Any]) -> None:
        has_lost_queue = bool(self._counts.keys() - events["queues"].keys())
        self._counts = events["queues"]
        for number, channel in self._channels.items():
            if has_lost_queue and channel.mode == "Tx":
                channel.can_commit = False
            for fields in events.get(f"{number} Basic.Deliver", []):
                channel.unacknowledged += [] if channel.no_ack else [fields["delivery_tag"]]
                self._origins[number, fields["delivery_tag"]] = fields["consumer_tag"]
            for fields in events.get(f"{number} Basic.GetOk", []):
                channel.unacknowledged.append(fields["delivery_tag"])
                self._origins[number, fields["delivery_tag"]] = self._polled
            for fields in events.get(f"{number} Basic.ConsumeOk", []):
                channel.consumer = fields["consumer_tag"]
            if {f"{number} Basic.Cancel", f"{number} Basic.CancelOk"} & events.keys():
                channel.consumer = ""
            first = number - (number - 1) % 2
            if any(
                key.startswith((f"{number} Channel.Close", f"{first} Connection.Close"))
                for key in events
            ):
                self._channels[number] = DrawnChannel()

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _queue(self, channel: int, names: tuple[str, ...] = _SOURCES) -> str:
        usable = [n for n in names if n in self._counts and (n != "@own" or channel < 3)]
        return self._random.choice(usable if usable and self._chance(0.93) else names)

    def _definition(self, name: str, drawn: dict[str, Any]) -> dict[str, Any]:
        if name not in self._definitions or self._chance(0.3):
            self._definitions[name] = drawn
        return self._definitions[name]

    def _exchange_declaration(self, channel: int, name: str) -> MethodCall:
        drawn = {
            "exchange_type": self._random.choice(("direct", "fanout", "topic", "topic", "headers")),
            "durable": self._chance(0.5),
            "auto_delete": self._chance(0.2),
            "internal": self._chance(0.05),
        }
        if self._chance(0.25):
            drawn["arguments"] = {"alternate-exchange": self._random.choice(_EXCHANGES)}
        return call(channel, "Exchange.Declare", exchange=name, **self._definition(name, drawn))

    def _queue_declaration(self, channel: int, name: str) -> MethodCall:
        arguments = dict(_DEAD_LETTERS.get(name, {})) if self._chance(0.8) else {}
        if self._lacks_routes and self._chance(0.8):
            arguments = dict(self._random.choice(_WITHOUT_ROUTE))
        if self._has_limits and self._chance(0.6):
            limit = self._random.choice((("x-max-length", 1), ("x-max-length-bytes", 5)))
            arguments[limit[0]] = self._random.randint(1, 3) * limit[1]
            overflows = ("drop-head", "reject-publish", "reject-publish-dlx")
            arguments["x-overflow"] = self._random.choice(overflows)
        if self._has_limits and self._chance(0.4):
            arguments["x-max-priority"] = self._random.choice((2, 5, 9))
        for key in ("x-message-ttl", "x-expires"):
            if self._chance(0.15):
                arguments[key] = 3_600_000
        if self._chance(0.15):
            arguments["x-single-active-consumer"] = True
            self._single_active.add(name)
        auto_delete = self._chance(0.5 if self._lacks_routes else 0.2)
        drawn = {"durable": self._chance(0.7), "auto_delete": auto_delete}
        drawn |= {"exclusive": name == "@own", "arguments": arguments}
        return call(channel, "Queue.Declare", queue=name, **self._definition(name, drawn))

    def _declare(self, channel: int) -> Step:
        if self._chance(0.4):
            return [self._exchange_declaration(channel, self._random.choice(_EXCHANGES))]
        missing = [name for name in _SOURCES if name not in self._counts]
        name = self._random.choice(missing or _SOURCES)
        if name == "@own" and missing and channel > 2:
            return []
        return [self._queue_declaration(channel, name)]

    def _bind(self, channel: int) -> Step:
        source, choice = self._random.choice(_EXCHANGES), self._random.choice
        kind = self._definitions[source]["exchange_type"]
        fields = {"routing_key": choice(_PATTERNS if kind == "topic" else _KEYS[:4])}
        if kind == "headers":
            fields["arguments"] = choice(_HEADERS) | choice(_MATCHES)
        if self._chance(0.2):
            group, fields = "Exchange", {"source": source, **fields}
            fields["destination"] = choice(_EXCHANGES)
        else:
            group, fields = "Queue", {"queue": self._queue(1), "exchange": source, **fields}
            channel = 1 if fields["queue"] == "@own" and self._chance(0.9) else channel
        self._bindings.append((group, fields))
        return [call(channel, f"{group}.Bind", **fields)]

    def _unbind(self, channel: int) -> Step:
        group, fields = self._random.choice(self._bindings)
        return [call(channel, f"{group}.Unbind", **fields)]

    def _publish(self, channel: int) -> Step:
        choice = self._random.choice
        exchange = choice(("", *_EXCHANGES)) if self._chance(0.7) else ""
        key = choice(_KEYS[:4] + _KEYS) if exchange else self._queue(1)
        state = self._channels[channel]
        state.may_miss_queue |= state.mode == "Tx" and (bool(exchange) or key not in self._counts)
        is_consumed = any(each.consumer for each in self._channels.values())
        step = []
        for _ in range(1 if self._has_limits and is_consumed else choice((1, 1, 2, 4))):
            self._published += 1
            properties = {"headers": choice(_HEADERS), "delivery_mode": choice((1, 2))}
            if self._chance(0.2):
                properties["headers"] = properties["headers"] | choice(_ACTIVEMQ_HEADERS)
            if self._chance(0.5):
                properties["priority"] = choice((0, 1, 2, 5, 9, 200))
            if self._chance(0.1):
                properties["expiration"] = "3600000"
            fields = {"body": f"m{self._published}", "properties": properties}
            fields |= {"exchange": exchange, "routing_key": key, "mandatory": self._chance(0.5)}
            step.append(call(channel, "Basic.Publish", **fields))
        if not exchange and not is_consumed and (key != "@own" or channel < 3):
            # A channel's `get` sees what it has just published.
            is_readable = key in self._counts and self._chance(0.3)
            step += [call(channel, "Basic.Get", queue=key)] if is_readable else []
        return step

    def _get(self, channel: int) -> Step:
        filled = tuple(name for name, (messages, _) in self._counts.items() if messages)
        queue = self._queue(channel, filled if filled and self._chance(0.85) else QUEUES)
        is_exclusive = any(
            each.consumer == queue and each.is_exclusive for each in self._channels.values()
        )
        if (is_exclusive or queue in self._single_active) and self._counts.get(queue, (0, 0))[1]:
            return []
        return [call(channel, "Basic.Get", queue=queue, no_ack=self._chance(0.15))]

    def _settle(self, channel: int) -> Step:
        state = self._channels[channel]
        if not state.unacknowledged and self._chance(0.97):
            return []
        tag = self._random.choice(state.unacknowledged or [999])
        state.has_settled |= state.mode == "Tx"
        name = self._random.choice(("Ack", "Nack", "Reject"))
        fields: dict[str, Any] = {"delivery_tag": tag}
        if name != "Reject":
            fields["multiple"] = self._chance(0.4)
        if name != "Ack":
            fields["requeue"] = self._chance(0.5)
        first = 0 if fields.get("multiple") else tag
        state.unacknowledged = [each for each in state.unacknowledged if not first <= each <= tag]
        return [call(channel, f"Basic.{name}", **fields)]

    def _consume(self, channel: int) -> Step:
        state, queue = self._channels[channel], self._queue(channel, QUEUES)
        if state.consumer:
            return []
        # A second consumer asks for exclusive access, which must be refused.
        exclusive = self._counts.get(queue, (0, 0))[1] > 0 or self._chance(0.15)
        state.is_exclusive = exclusive
        state.no_ack = self._chance(0.2)
        fields = {"queue": queue, "consumer_tag": queue, "exclusive": exclusive}
        fields["arguments"] = self._random.choice(({}, *_ACTIVEMQ_OPTIONS))
        qos = call(channel, "Basic.Qos", prefetch_count=self._random.choice((0, 1, 1, 2, 3)))
        return [qos, call(channel, "Basic.Consume", no_ack=state.no_ack, **fields)]

    def _cancel(self, channel: int) -> Step:
        tag = self._channels[channel].consumer
        return [call(channel, "Basic.Cancel", consumer_tag=tag)] if tag else []

    def _remove(self, channel: int) -> Step:
        queue, unused = self._queue(channel), self._chance(0.4)
        exchange = self._random.choice(_EXCHANGES)
        if_empty = self._chance(0.4) and not self._other_connection_holds(channel)
        conditions = {"if_unused": unused, "if_empty": if_empty}
        methods = (
            call(channel, "Queue.Purge", queue=queue),
            call(channel, "Queue.Delete", queue=queue, **conditions),
            call(channel, "Exchange.Delete", exchange=exchange, if_unused=unused),
        )
        return self._random.choices(methods, (3, 2, 1))

    def _other_connection_holds(self, channel: int) -> bool:
        """RabbitMQ calls a queue empty although another connection may hold its messages."""
        others = CHANNELS[2:] if channel in CHANNELS[:2] else CHANNELS[:2]
        return any(self._channels[number].may_hold_messages for number in others)

    def _end_with_letter(self, channel: int) -> Step:
        """Rejects a message, and at once purges its queue or tries to have it deleted."""
        state = self._channels[channel]
        if not state.unacknowledged or state.mode == "Tx":
            return []
        tag = state.unacknowledged[-1]
        queue = self._origins[channel, tag]
        if queue not in _SOURCES:
            return []
        state.unacknowledged.pop()
        endings = [call(channel, "Queue.Purge", queue=queue)]
        if not self._other_connection_holds(channel):
            endings.append(call(channel, "Queue.Delete", queue=queue, if_empty=True))
        if state.consumer == queue:
            endings += self._cancel(channel)
        rejection = call(channel, "Basic.Reject", delivery_tag=tag, requeue=False)
        return [rejection, self._random.choice(endings)]

    def _select(self, channel: int) -> Step:
        state = self._channels[channel]
        mode = "Confirm" if self._has_limits or self._chance(0.5) else "Tx"
        if state.mode and self._chance(0.8):
            return []
        state.mode = mode
        return [call(channel, f"{mode}.Select")]

    def _end_transaction(self, channel: int) -> Step:
        state = self._channels[channel]
        if state.mode != "Tx" and self._chance(0.98):
            return []
        may_abort = state.has_settled and state.may_miss_queue
        commits = state.can_commit and self._chance(0.7) and not may_abort
        state.can_commit = True
        state.has_rolled_back |= state.has_settled and not commits
        state.has_settled = state.may_miss_queue = False
        return [call(channel, "Tx.Commit" if commits else "Tx.Rollback")]

    def _recover(self, channel: int) -> Step:
        self._channels[channel].unacknowledged.clear()
        methods = (
            call(channel, "Basic.Recover", requeue=True),
            call(channel, "Channel.Close", **CLOSE),
            call(channel, "Connection.Close", **CLOSE),
        )
        return self._random.choices(methods, (3, 3, 1))
