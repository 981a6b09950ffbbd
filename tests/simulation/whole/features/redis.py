"""Adds entries to the shared queues, and runs two Redis streams with a group of their own.

Pending entries never expire, so the streams have their own account instead of the ledger's.
"""

import asyncio
import itertools
from contextlib import closing
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from tests.simulation.entries.harness import numbers
from tests.simulation.redis.harness import ErrorReply, RedisCluster
from tests.simulation.whole.ledger import NEVER, now

_STREAMS = ("redis-a", "redis-b")
_FAILURES = (ErrorReply, ConnectionError)


@dataclass
class _Entry:
    """Describes an entry by what its clients were told. A MULTI gives both streams one value."""

    entry_id: bytes = b""
    confirmed_at: float = NEVER
    may_be_deleted: bool = False
    deleted_at: float = NEVER
    was_read: bool = False
    may_be_acknowledged: bool = False
    acknowledged_at: float = NEVER


async def _connect(world, random):
    return closing(RedisCluster.connect(world.cluster, (await world.some_node(random)).node_id))


async def produce(world, random, route):
    if route.exchange:
        return
    with await _connect(world, random) as client, world.tolerating(ConnectionError):
        # A stream is one partition, so this key is not shared with other producers.
        for batch in world.batches(random, route, "Redis", keys="r"):
            (queue,) = route.queues
            add = (
                "XADD",
                route.key + "#0" * (queue.partitions > 1),
                "NOMKSTREAM",
                "*",
                "key",
                "r",
                "value",
            )
            replies = await client.pipeline(*([*add, message.value] for message in batch))
            for message, reply in zip(batch, replies, strict=True):
                if isinstance(reply, bytes):
                    message.confirm()
                elif queue.has_grown and (reply is None or "WRONGTYPE" in str(reply)):
                    message.refuse()  # The key changes when the topic gains a second partition.
                elif not route.may_refuse:
                    world.tolerate(reply)
            await world.pause(random)


async def operate(world, random):
    if random.random() < 0.6:
        return
    streams = _Streams(world, random)
    world.after_drain.append(streams.check_end)
    world.after_restore.append(streams.check_restored)
    async with TaskGroup("redis") as tasks:
        for step in (streams.add, streams.add, streams.consume, streams.consume, streams.follow):
            tasks.start(streams.repeat(step), name=step.__name__)


class _Streams:
    def __init__(self, world, random):
        self.world, self.random = world, random
        self.entries = {key: {} for key in _STREAMS}  # by value
        self.followed = dict.fromkeys(_STREAMS, b"0-0")
        self.grouped = set()
        self._numbers = itertools.count()

    def require(self, condition, rule, *what):
        if not condition:
            self.world.violations.append((f"Redis: {rule}", f"{what} at {now():.3f}"))

    def saw(self, key, entry_id, value, asked_at):
        entry = self.entries[key][value]
        self.require(entry.entry_id in (b"", entry_id), "id changed", key, entry_id, entry)
        self.require(asked_at <= entry.deleted_at, "deleted entry returned", key, entry)
        entry.entry_id = entry_id
        return entry

    async def repeat(self, step):
        while self.world.is_running:
            connection = await _connect(self.world, self.random)
            with connection as client, self.world.tolerating(*_FAILURES):
                for _ in self.world.rounds(self.random):
                    await step(client, self.random.choice(_STREAMS))
                    await self.world.pause(self.random)
            await asyncio.sleep(0.05)

    async def add(self, client, key):
        if is_multi := self.random.random() < 0.3:
            value = b"multi %d" % next(self._numbers)
            added = [(one, value) for one in _STREAMS]
        else:
            added = [(key, b"%d" % next(self._numbers)) for _ in range(self.random.randint(1, 5))]
        for one, value in added:
            self.entries[one][value] = _Entry()
        commands = [("XADD", one, "*", "n", value) for one, value in added]
        replies = await (client.multi if is_multi else client.pipeline)(*commands)
        if isinstance(replies, ErrorReply):
            raise replies
        for (one, value), reply in zip(added, replies, strict=True):
            if isinstance(reply, ErrorReply):
                self.world.tolerate(reply)
            else:
                self.saw(one, reply, value, 0.0).confirmed_at = now()
                self.world.facts["Redis entry added" + " in MULTI" * is_multi] += 1
                self.world.acted_on("redis", one)
        entry = self.entries[key][self.random.choice(added)[1]]
        if not is_multi and entry.confirmed_at < NEVER and self.random.random() < 0.5:
            entry.may_be_deleted = True
            self.require(await client.call("XDEL", key, entry.entry_id) == 1, "XDEL", entry)
            entry.deleted_at = now()
            self.world.facts["Redis entry deleted"] += 1

    async def follow(self, client, _key):
        asked_at, positions = now(), self.followed
        known = {key: list(self._surviving(key, asked_at)) for key in _STREAMS}
        found = await client.call("XREAD", "BLOCK", 300, "STREAMS", *positions, *positions.values())
        for name, entries in found or ():
            key, before = name.decode(), numbers(positions[name.decode()])
            ids = [self.saw(key, one, value, asked_at).entry_id for one, (_, value) in entries]
            positions[key] = ids[-1]
            for entry in known[key]:
                if before < numbers(entry.entry_id) < numbers(ids[-1]) and not entry.may_be_deleted:
                    self.require(entry.entry_id in ids, "entry skipped", key, entry)

    async def consume(self, client, key):
        await self._join(client, key)
        name, asked_at = self.world.name("consumer"), now()
        if self.random.random() < 0.3:
            claimed = (await client.call("XAUTOCLAIM", key, "g", name, 200, 0, "COUNT", 5))[1]
            entries = [self.saw(key, one, value, asked_at) for one, (_, value) in claimed]
            self.world.facts["Redis entry claimed"] += len(entries)
        else:
            entries = await self._read_new(client, key, name, "COUNT", 5, "BLOCK", 200)
        for entry in entries:
            self.require(asked_at <= entry.acknowledged_at, "acknowledged entry returned", entry)
        if done := [entry for entry in entries if self.random.random() < 0.6]:
            for entry in done:
                entry.may_be_acknowledged = True
            ack = "XACK", key, "g", *(entry.entry_id for entry in done)
            reply = await (client.multi(ack) if self.random.random() < 0.3 else client.call(*ack))
            for reply_part in reply if isinstance(reply, list) else [reply]:
                if isinstance(reply_part, ErrorReply):
                    raise reply_part
            for entry in done:
                entry.acknowledged_at = min(entry.acknowledged_at, now())
            self.world.facts["Redis entry acknowledged"] += len(done)

    async def _join(self, client, key):
        if key not in self.grouped:
            reply = await client.send("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
            if isinstance(reply, ErrorReply) and "BUSYGROUP" not in str(reply):
                raise reply
            self.grouped.add(key)

    async def _read_new(self, client, key, name, *options):
        asked_at = now()
        found = await client.call("XREADGROUP", "GROUP", "g", name, *options, "STREAMS", key, ">")
        pairs = found[0][1] if found else ()
        entries = [self.saw(key, one, value, asked_at) for one, (_, value) in pairs]
        for entry in entries:
            self.require(not entry.was_read, "entry was new twice", key, entry)
            entry.was_read = True
        return entries

    def _surviving(self, key, until):
        entries = self.entries[key].values()
        return (one for one in entries if one.confirmed_at < until and not one.may_be_deleted)

    async def check_end(self):
        await self._check_entries(self.world, now())
        for key in _STREAMS:
            pending = await self._patiently(self.world, self._pending_at_end, key)
            for entry in self.entries[key].values():
                if entry.entry_id in pending:
                    self.require(entry.acknowledged_at == NEVER, "still pending", key, entry)
                elif entry.entry_id and not entry.may_be_deleted:
                    self.require(entry.may_be_acknowledged, "lost by the group", key, entry)

    async def check_restored(self, restored):
        await self._check_entries(restored, restored.ledger.complete_until)
        self.world.facts["Redis streams restored"] += 1

    async def _pending_at_end(self, client, key):
        await self._join(client, key)
        while await self._read_new(client, key, "last"):
            pass
        return {row[0] for row in await client.call("XPENDING", key, "g", "-", "+", 10_000)}

    async def _check_entries(self, world, until):
        """Requires what was confirmed before `until`."""
        multis = []
        for key in _STREAMS:
            stored = await self._patiently(world, lambda c, k: c.call("XRANGE", k, "-", "+"), key)
            ids, values = [numbers(one) for one, _ in stored], [one[1][1] for one in stored]
            self.require(ids == sorted(set(ids)), "ids do not rise", key, ids)
            self.require(len(set(values)) == len(values), "stored twice", key, values)
            present = [self.saw(key, one, value, until).entry_id for one, (_, value) in stored]
            for entry in self._surviving(key, until):
                self.require(entry.entry_id in present, "lost entry", key, entry)
            multis.append({value for value in values if value.startswith(b"multi")})
        self.require(multis[0] == multis[1], "torn MULTI", multis[0] ^ multis[1])

    async def _patiently(self, world, ask, key):
        async with asyncio.timeout(60):
            while True:
                with await _connect(world, self.random) as client, world.tolerating(*_FAILURES):
                    return await ask(client, key)
                await asyncio.sleep(0.2)
