"""Whatever operators do to subscriptions that share a topic: each gets all that it has to get.

Records go when all subscriptions are done with them. Meanwhile subscriptions are moved, purged,
deleted and created again, dead letters go back, sessions end, nodes fail and are upgraded, and one
that was away leads at once. Programs use the client library."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Literal

import pytest

import quorumq
from cluster import features
from cluster.api import HostOptions
from cluster.raft.errors import RaftRefused
from cluster.tasks import TaskGroup
from node.partition.machine import PartitionMachine
from quorumq.errors import NotFound, QuorumqError, TopicNotFound
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.invariants import check
from tests.simulation.loop import run_simulation
from tests.simulation.queue_workers import check_replicas
from tests.simulation.reading_harness import records_in

pytestmark = pytest.mark.exhaustive

PARTITIONS = 2
OPERATIONS = (
    *("seek", "purge", "cancel", "trim", "recreate", "recreate_topic", "alter", "redrive"),
    *("kick", "release", "disconnect", "transfer", "crash", "isolate", "lead_after_lag", "upgrade"),
)
_DEAD = "quorumq-dead-letter-"


@dataclass
class Subscription:
    """Times are wall time. `owed`: by value, since when the subscription has to get the record.
    `done`: when it came before it was acknowledged. `moved_ms`: what was stored before is passed
    over, perhaps."""

    kind: Literal["queue", "stream"]
    config: dict[str, Any]
    owed: dict[bytes, int] = field(default_factory=dict)
    done: dict[bytes, int] = field(default_factory=dict)
    moved_ms: int = 0


class Run:
    """One seed."""

    def __init__(self, random: Random, workers: int) -> None:
        self.random = random
        self.cluster = SimCluster(random, workers=workers)
        self.cluster.options = replace(
            self.cluster.options,
            retention_interval_ms=random.choice([100, 1_000]),
            host=HostOptions(
                checkpoint_entries_max=random.choice([20, 1_000]),
                tail_bytes_max=random.choice([1_000, 1 << 20]),
                trimmed_bytes_max=2_000,
            ),
        )
        if random.random() < 0.3 and workers == 1:
            self.cluster.nodes[3].machine_version_max = features.SERVED_VERSION_MIN
        self.subscriptions = {
            "shared": Subscription("queue", self._config()),
            "by_key": Subscription("queue", {**self._config(), "ordered_by_key": True}),
            "stream": Subscription("stream", {}),
        }
        self.places: dict[bytes, tuple[int, int]] = {}  # by value: partition and offset
        self.retention_consumed = random.random() < 0.8
        self.is_calm = False
        self.happened: list[str] = []
        self.clients: list[quorumq.Client] = []
        self.admin: quorumq.Admin
        self.tasks: TaskGroup

    def _config(self) -> dict[str, Any]:
        random = self.random
        return {
            "retry_delay_ms": random.choice([0, 100, 1_000]),
            "failed_attempts_max": random.choice([0, 2, 5]),
            "single_active_consumer": random.random() < 0.25,
            "lease_ms": random.choice([0, 2_000]),
            "dead_letter_topic": "dead",
        }

    def note(self, what: str) -> None:
        self.happened.append(f"{asyncio.get_running_loop().time():.3f} {what}"[:200])

    @property
    def now_ms(self) -> int:
        return self.cluster.clock.wall_ms()

    async def connect(self) -> quorumq.Client:
        self.clients.append(await ClusterBackend(self.cluster).connect())
        return self.clients[-1]

    def drawn(self) -> str:
        return self.random.choice(list(self.subscriptions))

    def groups(self, topic: str = "t") -> tuple[int, ...]:
        catalogs = [broker.controller.catalog for broker in self.cluster.brokers()]
        topics = [catalog.topic_by_name(f"default/{topic}") for catalog in catalogs]
        return next(found.group_ids for found in topics if found is not None)

    async def machine(self, group_id: int) -> PartitionMachine:
        await self.cluster.until(lambda: self.cluster.leader(group_id), "a leader")
        local = self.cluster.leader(group_id)
        assert local is not None
        return local.store.machine

    # --- programs --------------------------------------------------------------------------------

    async def produce(self) -> None:
        client, random, count = await self.connect(), self.random, 0
        while not self.is_calm:
            size = random.choice([1, 1, 5, 20])
            sent = (self._send(client, b"%d" % number) for number in range(count, count + size))
            await asyncio.gather(*sent)
            count += size
            await asyncio.sleep(random.uniform(0.0, 0.5))

    async def _send(self, client: quorumq.Client, value: bytes) -> None:
        random, since_ms = self.random, self.now_ms
        is_passing = random.random() < 0.1
        options = quorumq.RecordOptions(
            priority=random.choice([0, 0, 3, 9]),
            delay_ms=random.choice([None, None, None, 500, 3_000]),
            ttl_ms=random.choice([100, 3_000]) if is_passing else None,
        )
        try:
            stored = await client.send("t", value, key=b"%d" % random.randrange(6), options=options)
        except QuorumqError as error:
            self.note(f"send: {error!r}")
            return
        if not is_passing:
            self.places[value] = stored.partition, stored.offset
            for one in self.subscriptions.values():
                if one.moved_ms < since_ms:
                    one.owed.setdefault(value, since_ms)

    async def work(self, name: str) -> None:
        """One consumer after the other; some leave after a while."""
        random, client = Random(self.random.random()), await self.connect()
        while True:
            left, window = random.choice([5, 50, 10_000]), random.choice([1, 10, 100])
            try:
                async with client.consumer(
                    "t", name, window_records=window, session_timeout_ms=5_000
                ) as consumer:
                    async for record in consumer:
                        self._settle(self.subscriptions[name], record, random)
                        left -= 1
                        if not self.is_calm:
                            await asyncio.sleep(random.choice([0, 0, 0.01, 0.2]))
                            if left < 0:
                                break
            except QuorumqError as error:
                self.note(f"consumer of {name}: {error!r}")
            await asyncio.sleep(0.1)

    def _settle(self, of: Subscription, record: quorumq.ConsumedRecord, random: Random) -> None:
        actions = [record.ack] * 6 + [record.retry, record.release]
        if of.kind == "queue":
            actions.append(record.dead_letter)
        action = record.ack if self.is_calm else random.choice(actions)
        action()
        if action == record.ack:
            self.tasks.start(self._acknowledged(of, record, self.now_ms), name="acknowledged")

    async def _acknowledged(
        self, of: Subscription, record: quorumq.ConsumedRecord, came_ms: int
    ) -> None:
        assert record.value is not None
        try:
            await record.settled()
        except QuorumqError as error:
            if error.outcome_known:
                return  # it comes again
        of.done[record.value] = max(came_ms, of.done.get(record.value, 0))

    async def pull(self) -> None:
        """Some of what it gets it forgets."""
        random, client = Random(self.random.random()), await self.connect()
        of = self.subscriptions["shared"]
        while True:
            with contextlib.suppress(QuorumqError):
                count, wait_ms = random.choice([1, 10]), random.choice([0, 5_000])
                pulled = await client.pull("t", "shared", count, wait_ms=wait_ms, lease_ms=1_000)
                came_ms = self.now_ms
                await asyncio.sleep(0 if self.is_calm else random.choice([0, 0.3, 2.0]))
                for one in pulled if self.is_calm or random.random() < 0.8 else ():
                    assert one.record.value is not None
                    await client.settle([one.receipt])
                    of.done[one.record.value] = max(came_ms, of.done.get(one.record.value, 0))
            await asyncio.sleep(0.05)

    # --- operators -------------------------------------------------------------------------------

    async def _owe(self, name: str, positions: dict[int, int], since_ms: int) -> None:
        """The subscription goes on from there, with what is left."""
        one = self.subscriptions[name]
        one.moved_ms = self.now_ms
        machines = [await self.machine(group_id) for group_id in self.groups()]
        for value, (partition, offset) in self.places.items():
            if offset < positions[partition]:
                one.owed.pop(value, None)
            elif machines[partition].live_offset(offset) == offset:
                one.owed[value] = since_ms

    def _pass_all(self) -> None:
        """What the subscriptions have to get of what is stored is not known any more."""
        for one in self.subscriptions.values():
            one.owed, one.moved_ms = {}, self.now_ms

    async def seek(self) -> None:
        name, since_ms = self.drawn(), self.now_ms
        offset = self.random.randrange(1 + len(self.places) // 4)
        start: Any = self.random.choice(["earliest", offset])
        await self._owe(
            name, await self.admin.seek("t", name, start, allow_data_loss=True), since_ms
        )

    async def purge(self) -> None:
        await self.admin.purge("t", self.drawn())
        self._pass_all()

    async def cancel(self) -> None:
        if self.places:
            value = self.random.choice(list(self.places))
            self.subscriptions["shared"].owed.pop(value, None)
            await self.admin.cancel_records("t", "shared", [self.places[value]])

    async def trim(self) -> None:
        if self.places:
            partition, before = self.random.choice(list(self.places.values()))
            await self.admin.delete_records("t", {partition: before})
            self._pass_all()

    async def recreate(self) -> None:
        name = self.drawn()
        with contextlib.suppress(NotFound):
            await self.admin.delete_subscription("t", name)
        self.subscriptions[name].owed, since_ms = {}, self.now_ms
        await self._create(name)
        await self._owe(name, dict.fromkeys(range(PARTITIONS), 0), since_ms)

    async def recreate_topic(self) -> None:
        with contextlib.suppress(TopicNotFound):
            await self.admin.delete_topic("t")
        await self._create_topic()
        self.places.clear()
        self._pass_all()

    async def _create_topic(self) -> None:
        """A repeat does no harm."""
        while True:
            try:
                await self.admin.create_topic(
                    "t", partitions=PARTITIONS, retention_consumed=self.retention_consumed
                )
                break
            except QuorumqError as error:
                self.note(f"create: {error!r}")
                await asyncio.sleep(0.1)
        for name in self.subscriptions:
            await self._create(name)

    async def _create(self, name: str) -> None:
        one = self.subscriptions[name]
        while True:
            try:
                await self.admin.create_subscription(
                    "t", name, kind=one.kind, start="earliest", **one.config
                )
                return
            except QuorumqError as error:
                self.note(f"create: {error!r}")
                await asyncio.sleep(0.1)

    async def alter(self) -> None:
        name = self.random.choice(["shared", "by_key"])
        self.subscriptions[name].config.update(config := self._config())
        await self.admin.alter_subscription("t", name, allow_data_loss=True, **config)

    async def redrive(self) -> None:
        await self.admin.redrive("dead")

    async def kick(self) -> None:
        name = self.drawn()
        for session in (await self.admin.list_sessions("t", name))[:1]:
            await self.admin.kick_session("t", name, session.session_id)

    async def release(self) -> None:
        for session in (await self.admin.list_sessions("t", "shared"))[:2]:
            await self.admin.release_leases("t", "shared", session_id=session.session_id)

    # --- faults ----------------------------------------------------------------------------------

    def _group(self) -> int:
        return self.random.choice([*self.groups(), *self.groups("dead")])

    async def disconnect(self) -> None:
        for _ in range(self.random.choice([1, 5])):
            ClusterBackend(self.cluster).disconnect()
            await asyncio.sleep(self.random.uniform(0.0, 0.5))

    async def transfer(self) -> None:
        if (leader := self.cluster.leader(self._group())) is not None:
            group = leader.group
            others = [one for one in group.configuration.voters if one != group.replica_id]
            with contextlib.suppress(RaftRefused):
                group.transfer_leadership(self.random.choice(others))

    async def crash(self) -> None:
        node = self.random.choice(list(self.cluster.nodes.values()))
        if node.is_up:
            await node.crash()
            await asyncio.sleep(self.random.choice([0.1, 1.0, 6.0]))
            self.cluster.machines[node.parent_id or node.node_id].start()

    async def change_workers(self) -> None:
        machine = self.random.choice(list(self.cluster.machines.values()))
        await self.random.choice([machine.crash, machine.stop])()
        await asyncio.sleep(self.random.choice([0.1, 1.0, 6.0]))
        machine.start(self.random.randint(1, 3))

    async def isolate(self) -> None:
        node_id = self.random.choice(list(self.cluster.nodes))
        self.cluster.network.isolate(node_id, self.cluster.nodes)
        await asyncio.sleep(self.random.choice([0.1, 1.0, 6.0]))
        self.cluster.network.heal()

    async def lead_after_lag(self) -> None:
        """Having caught up by a checkpoint, perhaps."""
        group_id = self._group()
        await self.crash()
        for _ in range(1_000):
            await asyncio.sleep(0.002)
            leader, replicas = self.cluster.leader(group_id), self.cluster.replicas(group_id)
            if leader is None or len(replicas) < 3:
                continue
            last = min(replicas, key=lambda local: local.group.applied_index)
            if last is not leader and last.group.applied_index:
                with contextlib.suppress(RaftRefused):
                    leader.group.transfer_leadership(last.group.replica_id)
                return

    async def upgrade(self) -> None:
        node = self.cluster.nodes[3]
        if node.machine_version_max < features.MACHINE_VERSION:
            await node.stop()
            node.machine_version_max = features.MACHINE_VERSION
            node.start()

    # --- what must be true -----------------------------------------------------------------------

    async def _missing(self) -> list[str]:
        """What subscriptions did not get, and what is no dead letter of theirs."""
        dead: dict[tuple[str, bytes], int] = {}
        for group_id in self.groups("dead"):
            await self.machine(group_id)
            local = self.cluster.leader(group_id)
            for stored in local.store.read(0, bytes_max=1 << 30) if local is not None else ():
                for letter in records_in(stored.batch):
                    told = {header.name: header.value for header in letter.headers}
                    place = told[_DEAD + "subscription"].decode(), letter.value
                    dead[place] = int.from_bytes(told[_DEAD + "last-at-ms"], "big")
        return [
            f"{name} has not got {value!r}, which is at {self.places[value]}"
            for name, one in self.subscriptions.items()
            for value, since_ms in one.owed.items()
            if max(one.done.get(value, 0), dead.get((name, value), 0)) < since_ms
        ]

    async def _unsettled(self) -> list[str]:
        left = []
        for group_id in self.groups():
            machine = await self.machine(group_id)
            end = machine.next_offset
            names = [*machine.positions.ids(), *(one.subscription_id for one in machine.queues)]
            below = {name: machine.done_below(name) for name in names}
            left += [
                f"{name} is done below {at} of {end}" for name, at in below.items() if at < end
            ]
        return left

    async def _operate(self, what: str) -> None:
        self.note(what)
        try:
            await getattr(self, what)()
        except QuorumqError as error:
            self.note(f"{what}: {error!r}")
            if not error.outcome_known:
                self._pass_all()
        for group_id in self.groups():
            for local in self.cluster.replicas(group_id):
                for queue in local.store.machine.queues:
                    check(queue, None)

    async def play(self) -> None:
        cluster, random = self.cluster, self.random
        await cluster.start()
        self.admin = (await self.connect()).admin
        await self.admin.create_topic("dead", partitions=1)
        await self._create_topic()
        operations = random.sample(OPERATIONS, 4)
        if cluster.workers > 1:
            operations += ["change_workers", "crash"]
        async with TaskGroup("programs") as self.tasks:
            self.tasks.start(self.produce(), name="produce")
            self.tasks.start(self.pull(), name="pull")
            for name in self.subscriptions:
                for _ in range(2):
                    self.tasks.start(self.work(name), name=f"work on {name}")
            for _ in range(12):
                await asyncio.sleep(random.uniform(0.0, 1.5))
                await self._operate(random.choice(operations))
            self.is_calm = True
            deadline = asyncio.get_running_loop().time() + 150
            while left := await self._missing() or await self._unsettled():
                assert not cluster.failures, cluster.failures
                assert asyncio.get_running_loop().time() < deadline, "\n".join(left[:20])
                await asyncio.sleep(0.5)
            self.tasks.cancel()
        for client in self.clients:
            await client.close()
        await cluster.until(cluster.are_workers_settled, "the configured workers")
        groups = (*self.groups(), *self.groups("dead"))
        await cluster.until(lambda: check_replicas(cluster, groups), "replicas that agree")
        await cluster.close()


def random_run(seed: int, workers: int = 1) -> None:
    runs: list[Run] = []

    async def scenario(random: Random) -> None:
        runs.append(Run(random, workers))
        await runs[0].play()

    try:
        run_simulation(scenario, seed=seed, until_s=2_000)
    except Exception as error:
        happened = "\n  ".join(runs[0].happened)
        raise AssertionError(f"seed {seed}: {error}\n  {happened}") from error


@pytest.mark.parametrize("seed", range(2))
def test_each_subscription_gets_all_that_it_has_to(seed: int) -> None:
    random_run(seed)


@pytest.mark.parametrize("seed", range(4))
def test_each_subscription_gets_all_while_the_number_of_workers_changes(seed: int) -> None:
    random_run(seed, workers=2)
