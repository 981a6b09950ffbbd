"""Runs members of both Kafka group protocols in one group, which come, go, stall and miss answers.

No partition may have two owners, no confirmed commit may be undone, and every record is read.
"""

import asyncio
from contextlib import closing, suppress

from kafka.protocol.consumer import FetchRequest

from cluster.tasks import TaskGroup
from quorumq.errors import QuorumqError
from tests.simulation.groups.wire_members import ClassicConsumer, EpochConsumer
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.whole.ledger import now

_NAME = "members"  # of the topic and of the group
_SESSION_S = 6.0
# A member counts as an owner for this long after a heartbeat. The rest of its session is left for
# a deposed coordinator to notice that it is.
_LEASE_S = 3.0
_PATIENCE_S = 90.0
_FENCED = ("UNKNOWN_MEMBER_ID", "FENCED_MEMBER_EPOCH", "ILLEGAL_GENERATION")
_FATAL = ("INCONSISTENT_GROUP_PROTOCOL", "GROUP_ID_NOT_FOUND", "UNKNOWN_SERVER_ERROR")
# The balancing of leaders moves a coordinator without any fault.
_USUAL = ("NONE", "LOST", "MEMBER_ID_REQUIRED", "REBALANCE_IN_PROGRESS", "NOT_COORDINATOR")


async def operate(world, random):
    await world.upgraded.wait()
    if world.changes_site:
        return
    if world.skips("kafka_members", random, 0.8):
        return
    group = _Group(world, random)
    if await group.create():
        async with TaskGroup("members") as tasks:
            tasks.start(group.produce(), name="producer")
            for _ in range(random.randint(2, 4)):
                tasks.start(group.take_turns(world.fork_random()), name="member")
        world.after_traffic.append(group.drain)


class _Group:
    def __init__(self, world, random):
        self.world, self.random = world, random
        self.partitions, self.is_cooperative = random.randint(2, 5), random.random() < 0.6
        self.classic_chance = random.choice([0.0, 0.3, 0.6])
        self.confirmed, self.read, self.committed = set(), set(), {}
        self.leases = {}  # by member
        self.ports = {}  # Each member has used these since it last joined.

    async def create(self):
        with self.world.tolerating(QuorumqError, ConnectionError):
            await self.world.client.admin.create_topic(_NAME, partitions=self.partitions)
            member = EpochConsumer(self.world.cluster, "", _NAME)
            await member.configure(consumer_session_timeout_ms=int(_SESSION_S * 1000))
            member.disconnect()
            return True
        return False

    async def produce(self):
        while self.world.is_running:
            await asyncio.sleep(self.random.uniform(0.0, 0.3))
            value = self.world.name("record").encode()
            place = {"topic": _NAME, "partition": self.random.randrange(self.partitions)}
            with closing(await self._connect()) as client:
                if isinstance(await records.produce(client, records.batch_of(value), **place), int):
                    self.confirmed.add(value)
            if self.random.random() < 0.02:
                with self.world.tolerating(QuorumqError), suppress(TimeoutError):
                    async with asyncio.timeout(5):
                        await self.world.client.admin.alter_topic(_NAME, partitions=6)
                    self.partitions = 6

    async def take_turns(self, random):
        """Runs one member after another, as a process that is restarted."""
        instance = self.world.name("instance") if random.random() < 0.3 else None
        while self.world.is_running:
            await asyncio.sleep(random.uniform(0.0, 0.5))
            member = self._new_member(random, instance)
            ends_at, positions = min(now() + random.uniform(1.0, 6.0), self.world.ends_at), {}
            while now() < ends_at:
                await self._step(member, positions, loses=random.random() < 0.1)
                is_stalled = self.world.has_faults and random.random() < 0.005
                await asyncio.sleep(_SESSION_S + 1 if is_stalled else random.uniform(0.05, 0.3))
            del self.leases[member]
            with suppress(ConnectionError):
                if not self.world.has_faults or random.random() < 0.9:
                    is_away = instance and isinstance(member, EpochConsumer)
                    await (member.leave(-2) if is_away else member.leave())
            member.disconnect()

    async def drain(self):
        member = EpochConsumer(self.world.cluster, "last", _NAME, (_NAME,))
        deadline, positions = now() + _PATIENCE_S, {}
        while len(member.owned) < self.partitions or not self.confirmed <= self.read:
            if now() > deadline:
                self._report("records not read", member.owned, sorted(self.confirmed - self.read))
                break
            await self._step(member, positions)
            await asyncio.sleep(0.5)
        self.world.facts["record read by a Kafka group"] += len(self.read)
        if self.read:
            self.world.acted_on("kafka_members", _NAME)
        with suppress(ConnectionError):
            await member.leave()
        member.disconnect()

    def _new_member(self, random, instance):
        cluster, topics, regex = self.world.cluster, (_NAME,), None
        if random.random() < self.classic_chance:
            options = {"instance": instance, "is_cooperative": self.is_cooperative}
            member = ClassicConsumer(cluster, _NAME, topics, **options)
        else:
            if random.random() < 0.3:
                topics, regex = (), "mem.*s"
            options = {"regex": regex, "assignor": random.choice([None, None, "range"])}
            name = self.world.name("member")
            member = EpochConsumer(cluster, name, _NAME, topics, instance=instance, **options)
        self.leases[member] = 0.0
        return member

    async def _step(self, member, positions, *, loses=False):
        """Reads and commits, also as a zombie, and then gives up partitions and reports that."""
        try:
            await self._work(member, positions)
            member.revoke()
            for gone in sorted(positions.keys() - member.owned):
                del positions[gone]
            sent_at, is_classic = now(), isinstance(member, ClassicConsumer)
            error = await (member.beat() if is_classic else member.beat(loses_response=loses))
        except ConnectionError as lost:
            return self.world.tolerate(lost)
        self.world.facts[f"{'classic' if is_classic else 'KIP-848'} member: {error}"] += 1
        if error in _FENCED:
            positions.clear()
            self.ports.pop(member, None)
        if error in _FATAL:
            self._report("fatal error", member.member_id, error)
        # A change of the protocol makes a classic member forget an id that it has not used yet.
        if error not in _USUAL and not (is_classic and member.epoch < 0):
            self.world.tolerate(error)
        if error == "NONE":
            self.leases[member] = sent_at + _LEASE_S
            _, port = member._client.socket.get_extra_info("peername")
            self.ports.setdefault(member, set()).add(port)
            owners = list(filter(self._is_owner, self.leases))
            owned = [partition for one in owners for partition in one.owned]
            if len(owned) != len(set(owned)):
                self._report("two owners", [(one.member_id, sorted(one.owned)) for one in owners])

    def _is_owner(self, member):
        """An operator who closes a member's connection also removes it from the group."""
        is_removed = not self.world.evicted_ports.isdisjoint(self.ports.get(member, ()))
        return self.leases[member] > now() and not is_removed

    async def _work(self, member, positions):
        if new := member.owned - positions.keys():
            floors = dict(self.committed)
            if not isinstance(rows := await member.committed(new), dict):
                return self.world.tolerate(rows)
            for partition, row in rows.items():
                positions[partition] = max(0, row.committed_offset)
                if positions[partition] < floors.get(partition, 0):
                    self._report("commit undone", partition, row.committed_offset, floors)
        before = dict(positions)
        await self._fetch(positions)
        moved = {one: offset for one, offset in positions.items() if offset != before[one]}
        if moved and await member.commit(moved) == "NONE":
            for partition, offset in moved.items():
                self.committed[partition] = max(offset, self.committed.get(partition, 0))

    async def _fetch(self, positions):
        kind = FetchRequest.FetchTopic
        wanted = [
            kind.FetchPartition(partition=number, fetch_offset=offset, partition_max_bytes=1 << 20)
            for (_, number), offset in sorted(positions.items())
        ]
        request = FetchRequest(topics=[kind(topic=_NAME, partitions=wanted)], max_bytes=1 << 20)
        with closing(await self._connect()) as client, suppress(ConnectionError, TimeoutError):
            async with asyncio.timeout(1):
                found = (await client.call(request, 12)).responses if wanted else []
            for one in (one for topic in found for one in topic.partitions if not one.error_code):
                for offset, value in records.values_in(one).items():
                    if offset >= positions[_NAME, one.partition_index]:
                        self.read.add(value)
                        positions[_NAME, one.partition_index] = offset + 1

    async def _connect(self):
        node = await self.world.some_node(self.random)
        return KafkaCluster.connect(self.world.cluster, node.node_id)

    def _report(self, rule, *what):
        self.world.violations.append((f"a Kafka group: {rule}", f"{what} at {now():.3f}"))
