"""Tests that a tiered partition answers like one that keeps everything, whatever happens to it."""

from functools import partial
from itertools import islice
from random import Random

import pytest

from node.base.records.batches import batch_of
from node.base.records.sparse import erased
from node.partition import commands as c
from node.partition.cleanup.compacted import CHUNK_OFFSETS
from node.store.replica.erasure import Erasure
from quorumq.v1.records_pb2 import Record
from tests.tiers import tiered
from tests.unit.store.tiering.replicas import Replica, fetched, play


class Twins:
    """Gives both replicas the same log, except that the plain one has no-ops for offloads."""

    def __init__(self, replica, random):
        self.tiered, self.random = replica, random
        self.plain = Replica(None, replica.tasks, replica.clock)
        self.lagging = Replica(replica.remote, replica.tasks, replica.clock)
        self.uploads = []

    def write(self, command):
        is_offload = isinstance(command, c.Offload)
        reply = self.plain.write(c.AwaitPlaces(c.UNSTAMPED) if is_offload else command)
        assert self.tiered.write(command) == reply or is_offload

    def row(self):
        machine = self.plain.machine
        offset = self.random.randint(machine.first_offset, machine.next_offset)
        return self.plain.store.index.find(offset)

    def append(self):
        for _ in range(self.random.randint(1, 15)):
            self.tiered.pass_time(self.random.choice((0, 1, 50)))
            size = self.random.choice((20, 100, 100, 1_500))
            command = self.tiered.batch(size, self.random.randint(1, 4))
            value = command.batch[: size // command.record_count]
            records = (Record(key=b"%d" % n, value=value) for n in range(command.record_count))
            command.batch = batch_of([record.SerializeToString() for record in records])
            command.created_count = command.record_count
            command.created_min_ms = command.created_max_ms = self.random.randint(1, 1_000)
            self.write(command)

    def purge(self):
        first_offset = self.plain.machine.first_offset + self.random.randint(0, 25)
        self.write(c.Trim(self.tiered.store.stamp(), first_offset))

    def cut_hole(self):
        if (row := self.row()) is not None:
            *_, last = islice(
                self.plain.store.index.rows(row.base_offset), self.random.randint(1, 30)
            )
            hole = self.plain.store.located(row.base_offset, last.next_offset)
            self.write(c.Trim(self.tiered.store.stamp(), 0, (hole,)))

    def remove(self):
        if (row := self.row()) is not None:
            place = row.base_offset % CHUNK_OFFSETS
            bits = (1 << self.random.randint(1, 12)) - 1 << place & (1 << CHUNK_OFFSETS) - 1
            self.write(c.Compact(self.tiered.store.stamp(), row.base_offset - place, bits, 0))

    def set_time_back(self):
        self.tiered.clock.wall -= 3_500
        command = self.tiered.store.clock.due_correction(self.tiered.store.machine)
        if command is not None:
            self.tiered.store.clock.correction_proposed(command)
            self.write(command)

    def upload(self):
        if command := self.tiered.upload(self.random.choice((1, 2_000))):
            self.uploads.append(command)

    def propose(self):
        """Uploads race with everything else, and may be proposed twice."""
        if self.uploads:
            self.write(self.uploads[-1] if self.random.random() < 0.2 else self.uploads.pop())

    def offload(self):
        self.upload()
        self.propose()

    def checkpoint(self):
        self.tiered.checkpoint(finishes=self.random.random() < 0.7)

    def restart(self):
        self.tiered.start()

    def replace(self):
        meta = self.tiered.checkpoints.meta()
        if meta is not None and meta.index > self.lagging.machine.applied_index:
            self.lagging.catch_up(self.tiered)
        self.lagging.follow(self.tiered)
        self.lagging.replay()
        self.tiered, self.lagging = self.lagging, self.tiered

    async def compare(self):
        plain, store, random = self.plain.store, self.tiered.store, self.random
        machine, row = plain.machine, self.row()
        offset = random.randint(0, machine.next_offset)
        time_ms = row.append_time_ms + random.randint(-1, 1) if row else 0
        index, created_ms = random.randint(0, machine.applied_index), random.randint(900, 1_000)
        questions = (
            lambda one: one.find(offset),
            lambda one: list(islice(one.live_rows(max(offset, machine.first_offset)), 20)),
            lambda one: one.offset_appended_at(time_ms),
            lambda one: machine.live_offset(one.offset_after_entry(index)),
            lambda one: one.search_created(created_ms, from_offset=offset),
            lambda one: (found := one.find(offset)) and one.index.stored_time_ms(found),
        )
        for number, ask in enumerate(questions):
            if random.random() < 0.3:
                self.tiered.cache.clear()
            assert await fetched(lambda: ask(store)) == ask(plain), number  # noqa: B023
        self.tiered.cache.clear()
        assert abs(store.stored_bytes(offset) - plain.stored_bytes(offset)) <= 3_000
        assert store.local_bytes() + store.remote_bytes() >= store.stored_bytes()
        assert (store.appended_at_ms(offset) or 0) <= (plain.appended_at_ms(offset) or 0)


async def live_batches(replica):
    """An upload lacks the records that were removed before it, which a local batch still has."""
    erasure = Erasure.of(replica.machine)
    found = {}
    for offset, batch in (await replica.bodies()).items():
        row = await fetched(partial(replica.store.index.find, offset))
        found[offset] = erased(batch, row.record_count, erasure.bits(row))
    return found


@pytest.mark.parametrize("seed", tiered(range(60), quick=0, longer=1))
def test_every_read_is_what_it_would_be_without_tiering(seed):
    async def scenario(replica):
        twins = Twins(replica, random := Random(seed))
        steps = [twins.append] * 5 + [twins.offload] * 5 + [twins.upload, twins.propose]
        steps += [twins.purge, twins.cut_hole, twins.remove, twins.set_time_back]
        steps += [twins.checkpoint, twins.checkpoint, twins.restart, twins.replace]
        for number in range(150):
            random.choice(steps)()
            await twins.compare()
            if number % 30 == 29:
                assert await live_batches(twins.tiered) == await live_batches(twins.plain)
        assert twins.tiered.machine.remote.end_offset

    play(scenario, seed, cache_bytes=4_000)
