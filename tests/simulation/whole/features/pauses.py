"""Pauses and limits a queue of its own, which a stream, a pull and an AMQP consumer work off.

Nothing arrives during a confirmed pause, no 2 s have more deliveries than the limit permits, and
every confirmed message arrives in the end. Faults can delay a delivery on its way or cut a node off
from the controller, so the first two rules are exact only without them. With faults, a pause counts
only if all nodes know of it, and only for messages that were sent during it or arrive over AMQP,
whose sockets have no faults. The limit then applies to the whole run.
"""

import asyncio
from bisect import bisect_right
from contextlib import suppress

from cluster.tasks import TaskGroup
from quorumq.errors import QuorumqError
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import now
from tests.simulation.whole.ordinary_day.links import Amqp

_QUEUE = "throttled"
_TRANSIT_S = 0.02  # from a node to its client
_WINDOW_S = 2.0
_BURST_S = 0.25  # An idle queue saves up the deliveries of this time, and one more.
_DRAIN_S = 120


async def operate(world, random):
    await world.upgraded.wait()
    if world.changes_site or world.becomes_read_only or world.skips("pauses", random, 0.7):
        return
    incident = _Incident(world, random)
    with world.tolerating(QuorumqError):
        await incident.create()
        world.before_drain.append(incident.check)
        async with TaskGroup("pauses") as tasks:
            for consume in (incident.stream, incident.pull, incident.push):
                tasks.start(_repeat(world, consume), name=consume.__name__)
            producing = tasks.start(incident.produce(), name="produce")
            await incident.operate()
            await asyncio.wait([producing])
            tasks.cancel()


async def _repeat(world, consume):
    while True:
        with world.tolerating(QuorumqError, ClosedByServer, ConnectionError):
            await consume()
        await asyncio.sleep(0.2)


class _Incident:
    def __init__(self, world, random):
        self._world = world
        self._random = random
        self._rate = random.choice([2, 10, 50])
        self._sent_at = {}
        self._confirmed = set()
        self._arrivals = []  # the time and the value of each, and whether faults may delay it
        self._pauses = []  # from its confirmation until the earliest time at which it may end

    async def create(self):
        partitions = self._random.choice([1, 3])
        await self._world.client.routing.declare_queue(_QUEUE, partitions=partitions)
        self._began_at = now()
        await self._alter(rate_limit=self._rate)
        await self._world.cluster.until(self._agreement, "agreement on the limit")

    def _agreement(self):
        """Returns the version of the queue's settings and the runs of the nodes, or None unless
        all running nodes have the same version."""
        cluster = self._world.cluster
        versions = set()
        for broker in cluster.brokers():
            topic = broker.catalog.topic_by_name(f"default/{_QUEUE}")
            row = topic and broker.catalog.subscription_by_name(topic.number, SUBSCRIPTION)
            versions.add(row and row.settings_version)
        runs = [(node.runs, node.is_up) for node in cluster.nodes.values()]
        return (versions, runs) if len(versions) == 1 and None not in versions else None

    async def _alter(self, **settings):
        await self._world.client.admin.alter_subscription(_QUEUE, SUBSCRIPTION, **settings)

    async def operate(self):
        world = self._world
        while world.is_running:
            await world.pause(self._random)
            duration_s = self._random.uniform(0.2, 1.2)
            with world.tolerating(QuorumqError):
                await self._alter(paused=True)
                began_at = now()
                agreement = self._agreement()
                await asyncio.sleep(duration_s)
                if not world.has_faults or (agreement and agreement == self._agreement()):
                    self._pauses.append((began_at, now()))
                    world.facts["queue paused"] += 1
                await self._alter(paused=False)

    async def produce(self):
        world = self._world
        while world.is_running:
            values = [world.name("throttled job").encode() for _ in range(1 + self._rate // 5)]
            self._sent_at.update(dict.fromkeys(values, now()))
            with world.tolerating(QuorumqError):
                async with world.client.producer(_QUEUE, delivery_timeout_ms=10_000) as producer:
                    sent = [producer.send(value) for value in values]
                    results = await asyncio.gather(*sent, return_exceptions=True)
                pairs = zip(values, results, strict=True)
                self._confirmed.update(v for v, one in pairs if not isinstance(one, Exception))
            await asyncio.sleep(0.15)

    def _note(self, values, *, is_amqp=False):
        may_be_late = self._world.has_faults and not is_amqp
        self._arrivals += [(now(), value, may_be_late) for value in values]

    async def stream(self):
        consumer = self._world.client.consumer(
            _QUEUE, SUBSCRIPTION, window_records=5, session_timeout_ms=5_000
        )
        async with consumer:
            async for record in consumer:
                self._note([record.value])
                record.ack()

    async def pull(self):
        while True:
            await self._pull_once()

    async def _pull_once(self):
        client = self._world.client
        records = await client.pull(_QUEUE, SUBSCRIPTION, 20, wait_ms=1_000, lease_ms=5_000)
        self._note(one.record.value for one in records)
        if records:
            await client.settle([one.receipt for one in records])

    async def push(self):
        node = await self._world.some_node(self._random)
        link = Amqp(self._world.cluster, node.node_id, _QUEUE, "")
        try:
            await link.connect()
            await link.subscribe()
            while received := await link.receive():
                self._note([one.body for one in received], is_amqp=True)
                await link.acknowledge([one.handle for one in received])
        finally:
            await link.close()

    async def check(self):
        world = self._world
        self._check_pauses()
        self._check_rate()
        if self._arrivals:
            world.acted_on("pauses", _QUEUE)
        await self._alter(paused=False, rate_limit=0)
        give_up_at = now() + _DRAIN_S
        while missing := self._confirmed - {value for _, value, _ in self._arrivals}:
            if now() > give_up_at:
                world.violations.append(("pause", f"{sorted(missing)} never arrived"))
                break
            with suppress(QuorumqError):
                await self._pull_once()

    def _check_pauses(self):
        for began_at, ended_at in self._pauses:
            for at, value, may_be_late in self._arrivals:
                is_certain = not may_be_late or self._sent_at[value] > began_at
                if is_certain and began_at + _TRANSIT_S < at < ended_at:
                    text = f"{value} arrived at {at:.3f}, during the pause since {began_at:.3f}"
                    self._world.violations.append(("pause", text))

    def _check_rate(self):
        """The allowance has a second more than the interval, as 10% of 10 s are."""
        times = [at for at, _, _ in self._arrivals]
        intervals = [(self._began_at, at) for at in times]
        if not self._world.has_faults:
            intervals += [(at, at + _WINDOW_S) for at in times]
        for since, until in intervals:
            count = bisect_right(times, until) - bisect_right(times, since)
            if count > self._rate * (until - since - self._forfeited_s(since, until) + 1):
                text = f"{count} deliveries from {since:.3f} to {until:.3f} at {self._rate}/s"
                self._world.violations.append(("rate limit", text))
                return

    def _forfeited_s(self, since, until):
        """Returns the paused time within an interval that the queue may not make up for."""
        saved_s = _BURST_S + 1 / self._rate
        overlaps = (min(until, end) - max(since, start) for start, end in self._pauses)
        return sum(max(0.0, overlap_s - saved_s) for overlap_s in overlaps)
