"""Gives the features their cluster, their ledger and the behaviour that all clients share."""

import asyncio
import itertools
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from random import Random

import quorumq
from tests.simulation.whole.admin_calls import CountingChannel
from tests.simulation.whole.layout import VALUE_BYTES
from tests.simulation.whole.ledger import (
    LONG_DELAY_MS,
    NEVER,
    Handling,
    SentMessage,
    SentTransaction,
    now,
)

# Without faults, a delivery reaches its consumer this soon. Nodes lease ahead for up to 150 ms.
_TRANSIT_S = 0.3
ALL_OPTIONS = ("priority", "delay_ms", "ttl_ms", "dedup_id")
_ACTIONS = {"ack": 10, "reject": 4, "retry": 3, "release": 1, "abandon": 1}


class World:
    """Holds one cluster. `facts` counts what was reached, and `violations` what was wrong."""

    def __init__(self, cluster, ledger, random, *, has_faults):
        self.cluster = cluster
        self.ledger = ledger
        self.layout = ledger.layout
        self.has_faults = has_faults
        self.facts = Counter()
        self.violations = []
        self.actors = defaultdict(set)  # the features that have acted on each resource
        self.context = []  # `--verbose` shows these lines with a failure.
        self.ends_at = NEVER  # Clients begin nothing after this time.
        self.before_traffic = []
        self.after_traffic = []  # These are awaited once the faults and the clients have ended.
        self.before_drain = []
        self.after_drain = []
        self.at_end = []  # These follow the judgement, so they may change the cluster freely.
        self.resources = AsyncExitStack()  # It is closed last.
        self.after_restore = []  # These are awaited with the World of a restored cluster.
        self.client = None
        self.focus = ""  # This feature takes part in every seed, and should do more.
        self.required = set()  # These features take part, whatever they draw. See pairs.py.
        self.upgraded = asyncio.Event()  # It is clear while a rolling upgrade has yet to end.
        self.upgraded.set()
        self.patch = None  # The changes of this MonkeyPatch last until the run has ended.
        self.relay = None
        self.ring = None  # See features/backups.py.
        self.mirroring = None  # See features/mirrors.py.
        self.mqtt_devices = None  # See features/mqtt.py.
        self.mapped_traffic = None  # See features/mqtt_mappings.py.
        self.deployment = None  # See features/deployments.py.
        self.operator = None  # See features/operator.py.
        self.clocks_ahead_ms = 0  # See features/clock_jumps.py.
        self.changes_site = False  # A standby replaces the cluster.
        self.becomes_read_only = False  # A standby takes over during the traffic.
        self.evicted_ports = set()  # An operator has begun to close the connections from these.
        self.disturb = None  # A feature may set a coroutine that replaces the random faults.
        self._random = random
        self._numbers = itertools.count(1)
        self._delay_chance = random.choice([0.0, 0.15, 0.5])
        self._ttl_chance = random.choice([0.0, 0.0, 0.3])

    @property
    def is_running(self):
        return now() < self.ends_at

    def skips(self, feature, random, chance):
        """Draws whether a feature stays out of this run."""
        return random.random() < chance and feature not in self.required

    def acted_on(self, feature, *resources):
        """Notes for pairs.py that the feature has used or changed these queues or topics."""
        for name in resources:
            self.actors[name.removeprefix("default/")].add(feature)

    def fork_random(self):
        return Random(self._random.random())

    def name(self, kind):
        return f"{kind}#{next(self._numbers)}"

    @asynccontextmanager
    async def connected(self):
        """Provides `client`, the Python client that all features share."""
        async with self.connect() as self.client:
            yield

    def connect(self, cluster=None, token=""):
        cluster = cluster or self.cluster
        servers = [node.client_endpoint for node in cluster.nodes.values()]
        channels = partial(CountingChannel, cluster.clients, facts=self.facts, token=token)
        return quorumq.connect(servers, channels=channels, rng=self.fork_random())

    async def some_node(self, random):
        nodes = self.cluster.nodes.values()
        await self.cluster.until(lambda: any(one.is_listening for one in nodes), "running node")
        return random.choice([one for one in nodes if one.is_listening])

    async def some_time(self, random, latest=0.9):
        """Waits for a random share of the remaining traffic."""
        await asyncio.sleep(random.uniform(0.1, latest) * max(0.0, self.ends_at - now()))

    def tolerate(self, error):
        """Accepts the failure of a correct request only in a run with faults."""
        self.facts["request failed during faults"] += 1
        if not self.has_faults:
            self.violations.append(("error without a fault", f"{error!r} at {now():.3f}"))

    @contextmanager
    def tolerating(self, *kinds, queue=None):
        """Applies `tolerate`. The failure may hide a delivery from `queue`."""
        try:
            yield
        except kinds as error:
            self.tolerate(error)
            if queue is not None:
                self.interrupt(queue)

    def interrupt(self, queue):
        self.ledger.interruptions[queue].append(now())

    def new_message(self, route, producer, key, batch):
        """Enters a message in the ledger, and appends it to the batch."""
        value = b"m%0*d" % (VALUE_BYTES - 1, len(self.ledger.messages))
        batch.append(SentMessage(value, route, producer, key, now(), batch=batch))
        self.ledger.messages[value] = batch[-1]
        return batch[-1]

    def begin_transaction(self, producer):
        """Enters a transaction in the ledger, and returns its SentTransaction."""
        self.ledger.transactions.append(SentTransaction(producer, now()))
        return self.ledger.transactions[-1]

    def draw_batch(self, random, route, producer, *options, keys="abc"):
        """Enters messages in the ledger. `options` names the fields that the protocol can send."""
        queues, batch = route.queues, []
        # Delayed records take no room in a limited queue, which shows only if there are many.
        delay_chance = self._delay_chance + 0.3 * any(queue.length_max for queue in queues)
        has_dedup_ids = "dedup_id" in options and random.random() < 0.4
        for _ in range(random.choice([1, 1, 2, 5])):
            message = self.new_message(route, producer, random.choice(keys).encode(), batch)
            if "priority" in options and random.random() < 0.3:
                message.priority = random.randrange(10)
            if "delay_ms" in options and random.random() < delay_chance:
                # A delayed record of an ordered queue holds back the partitions that are added.
                blocks = any(queue.is_ordered or queue.is_single_active for queue in queues)
                message.delay_ms = random.choice([1_000, 2_000 if blocks else LONG_DELAY_MS])
            if "ttl_ms" in options and random.random() < self._ttl_chance:
                # A message that expires twice in a cycle is discarded.
                has_cycle = any(queue.is_in_cycle for queue in queues)
                message.ttl_ms = 0 if has_cycle else random.choice([100, 1_000])
            if has_dedup_ids:
                message.dedup_id = message.value.decode()
        return batch

    def rounds(self, random):
        """Yields once for each request of a client's life."""
        return itertools.takewhile(lambda _: self.is_running, range(random.randint(2, 6)))

    async def pause(self, random):
        await asyncio.sleep(random.uniform(0.0, 0.6))

    def batches(self, random, route, producer, *options, **named):
        """Yields the batches of a producer's life. One with dedup ids may be yielded again."""
        for _ in self.rounds(random):
            batch = self.draw_batch(random, route, producer, *options, **named)
            yield batch
            if batch[0].dedup_id and random.random() < 0.5:
                self.facts["batch repeated with dedup ids"] += 1
                for message in batch:
                    message.repeat()
                yield batch

    def failed(self, message, error):
        """Enters a QuorumqError with which a message was answered."""
        is_full = error.reason == "QUOTA" and message.route.may_refuse
        if error.outcome_known:
            message.refuse(is_full=is_full)
        if not is_full:
            self.tolerate(error)

    def lost_lease(self, handling, error):
        """Enters a refused settlement, which needs a late consumer, a redrive or a fault."""
        if now() < handling.leased_until and not self.ledger.was_redriven(handling.queue):
            self.tolerate(error)
        handling.leased_until = handling.received_at

    def received(self, queue, consumer, values, *, asked_at, lease_s=NEVER, buffered_since=None):
        """Enters deliveries in the ledger. `asked_at` is the start of the pull or the session."""
        group, granted_after = next(self._numbers), asked_at
        if not self.has_faults:
            granted_after = max(asked_at, (buffered_since or now()) - _TRANSIT_S)
        handlings = []
        for value in values:
            assert value in self.ledger.messages, f"nobody sent {value!r} to {queue.name}"
            message = self.ledger.messages[value]
            one = Handling(
                message, queue, consumer, group, granted_after, now(), granted_after + lease_s
            )
            self.ledger.handlings[message, queue].append(one)
            handlings.append(one)
            self.facts[f"delivered by {consumer.partition('#')[0]}"] += 1
        return handlings

    async def work_on(self, random, handlings, *actions):
        """Takes some time, and chooses one of the actions for each delivery."""
        await asyncio.sleep(random.choice([0.0, 0.02, 0.25]))
        for one in handlings:
            # Dead-letter queues have no target, so a rejection there would only settle the record.
            possible = [a for a in actions if a != "reject" or one.queue.role != "dead"]
            (one.action,) = random.choices(possible, [_ACTIONS[name] for name in possible])
            if one.action != "abandon":
                one.acted_at = now()
