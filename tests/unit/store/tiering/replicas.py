"""Drives single replicas by hand: their turns, checkpoints, uploads and restarts."""

from random import Random
from unittest.mock import patch

from cluster import features
from cluster.interfaces import CheckpointMeta, Configuration, Entry, EntryKind, HardState
from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.base.records.ingest import FEATURES
from node.partition import commands as c
from node.store.replica import codec, offloads
from node.store.replica.attention import Attention
from node.store.replica.clock import NodeTime
from node.store.replica.store import PartitionStore
from node.store.replica.tiered import Tiering
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.raft_log import RaftLog
from node.store.tiering.cache import RemoteCache
from node.store.tiering.errors import NotCached
from node.v1.command_pb2 import Columns
from tests.simulation.loop import run_simulation
from tests.simulation.memory_engine import MemoryEngine
from tests.simulation.remote_store import SimRemoteStore
from tests.unit.store.replica.harness import GROUP, SetClock


class Replica:
    def __init__(self, remote, tasks, clock=None, cache_bytes=1 << 20):
        self.remote, self.tasks, self.clock = remote, tasks, clock or SetClock()
        self.engine = MemoryEngine()
        self.cache = RemoteCache(remote, tasks, bytes_max=cache_bytes)
        self.damage = []
        self.start()

    @property
    def machine(self):
        return self.store.machine

    def start(self, *, replays=True):
        self.log = RaftLog(self.engine, GROUP)
        self.checkpoints = CheckpointStore(self.engine, GROUP, self.damage.append)
        self.cache.clear()
        self.store = PartitionStore(
            group_id=GROUP,
            reader=self.engine,
            log=self.log,
            time=NodeTime(clock=self.clock, offset_ms=int, skew_ms_max=500),
            counters=NodeCounters(),
            machine_version=features.MACHINE_VERSION,
            attention=Attention(),
            tiering=Tiering(self.engine, self.checkpoints, self.cache),
        )
        meta = self.checkpoints.meta()
        self.store.restore(meta, self.checkpoints.segments() if meta else ())
        if replays:
            self.replay()

    def replay(self):
        for index in range(self.machine.applied_index + 1, self.log.last_index + 1):
            self._apply(self.log.entry(index))
        self.store.set_leader_term(1)

    def write(self, command):
        data, batch = codec.encode(command), self.engine.new_batch()
        entry = Entry.create(
            index=self.log.last_index + 1, term=1, kind=EntryKind.COMMAND, data=data
        )
        self.log.append(batch, [entry])
        self.log.put_hard_state(batch, HardState(1, 0, 0))
        self.engine.write(batch)
        return self._apply(entry)

    def _apply(self, entry):
        batch = self.engine.new_batch()
        (reply,) = self.store.apply([entry], batch)
        self.engine.write(batch)
        return reply

    def append(self, batches=1, *, size=100, count=2, delay_ms=0, step_ms=10):
        for _ in range(batches):
            self.pass_time(step_ms)
            self.write(self.batch(size, count, delay_ms))

    def batch(self, size=100, count=2, delay_ms=0):
        body = Random(self.machine.next_offset).randbytes(size)
        command = c.Append(self.store.stamp(), body, count)
        if delay_ms:
            command.features = FEATURES["delay"]
            command.columns = Columns(delay_ms=[delay_ms] * count).SerializeToString()
        return command

    def pass_time(self, time_ms):
        self.clock.wall += time_ms
        self.clock.monotonic += time_ms

    def checkpoint(self, *, finishes=True):
        """Does what cluster/checkpointer.py does, and keeps no tail."""
        frozen, batch = self.store.freeze(), self.engine.new_batch()
        meta = CheckpointMeta(frozen.applied_index, 1, Configuration.of([1]), frozen.live_index)
        self.checkpoints.is_checkpoint_requested = False
        self.checkpoints.stage(batch, frozen.changed_segments())
        self.checkpoints.put(batch, meta)
        self.log.compact(batch, meta.index)
        self.log.delete_history(batch, meta.live_index)
        self.engine.write(batch)
        while finishes and (runs := self.store.take_finished(meta.index + 1, 100)):
            self.log.delete_ranges(batch := self.engine.new_batch(), runs)
            self.engine.write(batch)

    def catch_up(self, sender):
        """Does what cluster/snapshot.py does, and then takes the sender's later entries."""
        meta, snapshot = sender.checkpoints.meta(), sender.engine.snapshot()
        batch, applied_index = self.engine.new_batch(), self.machine.applied_index
        for index, key, value in sender.store.history(snapshot, applied_index):
            if index <= meta.index:
                batch.put(key, value)
                self.log.stage(batch, [sender.log.entry(index, snapshot)])
        fetched = [*sender.checkpoints.segments(snapshot), *sender.checkpoints.pages(snapshot)]
        self.checkpoints.stage_fetched(batch, fetched)
        self.engine.write(batch)
        *_, restore = self.store.load(meta, self.checkpoints.staged())
        restore()
        self.store.delete_stale_rows(batch := self.engine.new_batch())
        self.log.switch(batch, meta, applied_index)
        self.checkpoints.replace(batch, meta)
        self.engine.write(batch)

    def follow(self, sender):
        for index in range(self.log.last_index + 1, sender.log.last_index + 1):
            self.write(codec.decode(sender.log.entry(index).data))

    def upload(self, local_bytes=1, local_ms=0, after=0):
        """Returns the command for the next segment, if one is due."""
        draft = offloads.due_segment(
            self.store, local_bytes=local_bytes, local_ms=local_ms, after=after
        )
        if draft is None:
            return None
        while not draft.fill():
            pass
        segment, data = draft.finish(f"c/g/{len(self.remote.objects)}")
        self.remote.objects[segment.name] = data
        return c.Offload(c.UNSTAMPED, segment)

    def offload(self, local_bytes=1, local_ms=0):
        while command := self.upload(local_bytes, local_ms):
            assert self.write(command) == c.Offloaded(command.segment)

    async def bodies(self, offset=0):
        """Returns the batches by their base offsets."""
        found = {}
        while batches := await fetched(lambda: self.store.read(offset, bytes_max=700)):  # noqa: B023
            found |= {one.row.base_offset: one.batch for one in batches}
            offset = batches[-1].row.next_offset
        return found

    def stored(self, kind):
        prefix = GROUP.to_bytes(8) + kind
        return [key for key, _ in self.engine.scan(prefix, prefix + b"\xff")]


async def fetched(read):
    pins = []
    while True:
        try:
            return read()
        except NotCached as miss:
            pins.append(await miss.fetch())


def play(scenario, seed=1, *, block_bytes=600, segment_bytes=2_400, **options):
    """Runs `await scenario(replica)`."""

    async def run(random):
        async with TaskGroup("test") as tasks:
            await scenario(Replica(SimRemoteStore(random), tasks, **options))

    with patch.multiple(offloads, BLOCK_BYTES=block_bytes, SEGMENT_BYTES=segment_bytes):
        run_simulation(run, seed=seed)
