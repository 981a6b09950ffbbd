"""Draws the queues, dead-letter paths and exchanges of a run, and creates them."""

import json
import math
from dataclasses import dataclass, field

from tests.simulation.routing.exchanges import hashed_queues
from tests.simulation.sqs.harness import Sqs, arn

SUBSCRIPTION = "queue"
VALUE_BYTES = 5  # All values have this size, so a limit in bytes is also one in records.


@dataclass(eq=False)
class QueuePlan:
    """Describes a queue. `kind` is "declared", "subscription" or "sqs".

    `role` is "work", "delay" (it has no consumers) or "dead" (it receives dead letters only).
    `targets` are the queues that each receive its dead letters.
    """

    name: str
    kind: str
    role: str = "work"
    partitions: int = 1
    targets: list = field(default_factory=list, repr=False)
    ttl_ms: int | None = None
    length_max: int | None = None
    limits_bytes: bool = False
    overflow: str = "drop-head"
    deliveries_max: int | None = None
    priority_max: int | None = None
    is_ordered: bool = False
    is_single_active: bool = False
    is_compacted: bool = False
    dead_letters_expired: bool = True
    has_policy_ttl: bool = False  # While that applies, expired messages are dead-lettered.
    has_grown: bool = False
    growth_began_at: float = math.inf  # It has added the last partition.

    @property
    def is_fifo(self):
        return self.name.endswith(".fifo")

    def reachable(self, path=()):
        """Returns this queue and those behind it, once for each path that leads there."""
        if self in path:
            return []
        return [self, *(q for target in self.targets for q in target.reachable((*path, self)))]

    @property
    def is_in_cycle(self):
        return any(self in target.reachable() for target in self.targets)

    def features(self):
        settings = {
            f"{self.kind} queue": True,
            "delay queue": self.role == "delay",
            "queue TTL": self.role == "work" and self.ttl_ms is not None,
            f"length limit, {self.overflow}": self.length_max,
            "length limit in bytes": self.limits_bytes,
            "delivery limit": self.deliveries_max,
            "priorities": self.priority_max,
            "key order": self.is_ordered,
            "FIFO": self.is_fifo,
            "single active consumer": self.is_single_active,
            "compaction": self.is_compacted,
            "retry cycle": self.is_in_cycle,
            "dead-letter exchange": self.targets and self.kind == "declared",
            "dead-letter topic": self.targets and self.kind != "declared",
            "dead-letter fanout": len(self.targets) > 1,
        }
        return [name for name, is_set in settings.items() if is_set]


@dataclass(eq=False)
class RoutePlan:
    """Describes where producers send. Without an exchange, the key is the name of the queue."""

    queues: list
    key: str
    exchange: str = ""
    exchange_type: str = ""
    indirection: str = ""  # A second exchange is reached by a "binding" or as the "alternate".
    has_full_subscriber: bool = False  # An exclusive queue with `reject-publish` is also bound.
    is_delayed: bool = False  # The last exchange obeys the header `x-delay`.
    weights: dict = field(default_factory=dict)  # These are the bindings of a hash exchange.

    @property
    def may_refuse(self):
        return self.has_full_subscriber or any(q.overflow != "drop-head" for q in self.queues)

    @property
    def last_exchange(self):
        return "inner" if self.indirection else self.exchange

    def reachable(self):
        return [one for queue in self.queues for one in queue.reachable()]


class Layout:
    def __init__(self, random):
        self._random = random
        self.may_share = True
        self.shares_all = False
        self.queues = []
        work = [self._draw_work_queue(f"work{n}") for n in range(random.choice([1, 1, 2]))]
        entries = list(work)
        # A message that expires twice in a cycle is discarded, so no delay queue feeds one.
        plain = [queue for queue in work if not queue.is_in_cycle]
        if plain and random.random() < 0.3:
            entries.append(self._add_delay_queue("delay", plain))
        self.routes = [RoutePlan([queue], queue.name) for queue in entries]
        if random.random() < 0.5:
            kind = random.choice(["direct", "fanout", "topic"])
            indirection = random.choice(["", "", "binding", "alternate"])
            self.routes.append(RoutePlan(work, "order.paid", "events", kind, indirection))
        # Backups capture topics in the order of their creation.
        random.shuffle(self.queues)
        if (route := self.routes[-1]).exchange:
            route.is_delayed = random.random() < 0.5
            if random.random() < 0.25:
                route.exchange_type = "consistent-hash"
                route.weights = {queue.name: random.randint(1, 5) for queue in work}
                chosen = hashed_queues(route.weights, [route.key.encode()])
                route.queues = [queue for queue in work if queue.name in chosen]

    def sources_of(self, queue):
        return [one for one in self.queues if queue in one.targets]

    def _add(self, *args, **settings):
        self.queues.append(QueuePlan(*args, **settings))
        return self.queues[-1]

    def _maybe(self, chance, *values):
        return self._random.choice(values) if self._random.random() < chance else None

    def _add_delay_queue(self, name, targets):
        ttl_ms = self._random.choice([200, 700, 1_500])
        return self._add(name, "declared", "delay", targets=targets, ttl_ms=ttl_ms)

    def _draw_work_queue(self, name):
        random = self._random
        kind = random.choice(
            ["declared", "declared", "declared", "subscription", "subscription", "sqs"]
        )
        is_ordered = kind != "declared" and random.random() < 0.6
        is_fifo = is_ordered and (kind == "sqs" or random.random() < 0.3)
        queue = self._add(name + ".fifo" * is_fifo, kind, is_ordered=is_ordered)
        queue.is_single_active = kind != "sqs" and random.random() < 0.15
        if kind == "declared" and random.random() < 0.12:
            queue.targets = [self._add_delay_queue(f"{name}-retry", [queue])]
            return queue
        if random.random() < 0.7:
            queue.targets = self._draw_targets(queue)
        if kind == "sqs":
            queue.deliveries_max = random.choice([1, 2, 3]) if queue.targets else None
            queue.dead_letters_expired = False
            return queue
        queue.deliveries_max = self._maybe(0.4, 1, 2, 3)
        if kind == "subscription":
            queue.partitions = random.choice([1, 2])
            queue.is_compacted = random.random() < 0.5
            queue.dead_letters_expired = bool(queue.targets) and random.random() < 0.5
            return queue
        queue.ttl_ms = self._maybe(0.25, 300, 1_500)
        queue.priority_max = self._maybe(0.3, 3, 9)
        queue.length_max = self._maybe(0.45, 2, 5, 10)
        queue.limits_bytes = bool(queue.length_max) and random.random() < 0.3
        if queue.length_max and random.random() < 0.4:
            queue.overflow = random.choice(["reject-publish", "reject-publish-dlx"])
        return queue

    def _draw_targets(self, queue):
        random = self._random
        shared = [q for q in self.queues if q.role == "dead" and q.is_fifo == queue.is_fifo]
        if shared and random.random() < 0.4:
            return shared[:1]
        if queue.kind == "sqs":
            name = f"dead-{queue.name}"
            return [self._add(name, "sqs", "dead", is_ordered=queue.is_fifo)]
        count = 2 if queue.kind == "declared" and random.random() < 0.25 else 1
        kinds = random.choices(["declared", "subscription"], k=count)
        stem = queue.name.removesuffix(".fifo")
        return [self._add(f"dead{n}-{stem}", kind, "dead") for n, kind in enumerate(kinds)]

    async def create(self, cluster, client):
        for queue in self.queues:
            if queue.kind == "declared":
                await _declare(client, queue, self.shares_all)
            elif queue.kind == "subscription":
                may_share = self.may_share and self._random.random() < 0.5
                await _subscribe(client, queue, may_share or self.shares_all)
            else:
                fifo = {"FifoQueue": "true"} if queue.is_fifo else {}
                await Sqs(cluster).create(queue.name, **fifo)
        for queue in self.queues:
            if queue.kind == "sqs" and queue.targets:
                target, receives = arn(queue.targets[0].name), queue.deliveries_max
                policy = {"deadLetterTargetArn": target, "maxReceiveCount": receives}
                await Sqs(cluster).set(queue.name, RedrivePolicy=json.dumps(policy))
            elif len(queue.targets) > 1:
                await client.routing.declare_exchange(f"from-{queue.name}", "fanout")
                for target in queue.targets:
                    await client.routing.bind(f"from-{queue.name}", queue=target.name)
        for route in self.routes:
            if route.exchange:
                await _bind(client.routing, route)


def _given(**settings):
    return {name: value for name, value in settings.items() if value is not None}


async def _declare(client, queue, is_shared):
    settings = _given(
        placement="shared" if is_shared else None,
        message_ttl_ms=queue.ttl_ms,
        length_max=queue.length_max,
        overflow=queue.overflow,
        delivery_limit=queue.deliveries_max and queue.deliveries_max - 1,
        priority_max=queue.priority_max,
        single_active_consumer=queue.is_single_active,
    )
    if queue.limits_bytes:
        settings["length_bytes_max"] = settings.pop("length_max") * VALUE_BYTES
    if len(queue.targets) > 1:
        settings["dead_letter_exchange"] = f"from-{queue.name}"
    elif queue.targets:
        settings |= {"dead_letter_exchange": "", "dead_letter_routing_key": queue.targets[0].name}
    await client.routing.declare_queue(queue.name, **settings)


async def _subscribe(client, queue, may_share):
    is_shared = may_share and queue.partitions == 1 and not queue.is_compacted
    await client.admin.create_topic(
        queue.name,
        partitions=queue.partitions,
        compaction=queue.is_compacted,
        dedup_window_ms=300_000,
        **_given(placement="shared" if is_shared else None),
    )
    settings = _given(
        failed_attempts_max=queue.deliveries_max or 0,
        dead_letter_topic=queue.targets[0].name if queue.targets else None,
        dead_letter_expired=queue.dead_letters_expired and bool(queue.targets),
        ordered_by_key=queue.is_ordered,
        single_active_consumer=queue.is_single_active,
        retry_delay_ms=50,
        retry_delay_ms_max=400,
    )
    await client.admin.create_subscription(queue.name, SUBSCRIPTION, kind="queue", **settings)


async def _bind(routing, route):
    last = route.last_exchange
    await routing.declare_exchange(last, route.exchange_type, delayed=route.is_delayed)
    if route.indirection == "alternate":
        await routing.declare_exchange(route.exchange, "direct", alternate_exchange=last)
    elif route.indirection == "binding":
        await routing.declare_exchange(route.exchange, "fanout")
        await routing.bind(route.exchange, exchange=last)
    pattern = "order.*" if route.exchange_type == "topic" else route.key
    for name, key in (route.weights or {queue.name: pattern for queue in route.queues}).items():
        await routing.bind(last, queue=name, routing_key=str(key))
