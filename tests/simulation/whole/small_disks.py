"""Gives the simulated machines disks that can fill, and their nodes the real DiskWatch."""

from collections import defaultdict
from dataclasses import replace
from functools import partial

from cluster.space import ClaimedTotals
from cluster.worker_address import WORKER_ID_STEP
from node.base.config import WORKERS_MAX
from node.store.storage.disk_watch import DiskWatch
from node.store.storage.reclaim import ReclaimOptions

FREE_BYTES_MIN = 64 << 20


class SmallDisk:
    """Holds the engines of one machine's workers. It is large until `leave_free`."""

    def __init__(self):
        self._total_bytes = 1 << 40
        self._engines = {}  # by node id
        self._claimed = memoryview(bytearray(WORKERS_MAX * ClaimedTotals.BYTES_PER_WORKER))

    def attach(self, node_id, engine):
        self._engines[node_id] = engine
        engine.shared_disk = self

    def watch(self, broker):
        worker = broker.me.node_id // WORKER_ID_STEP
        broker.cluster.space.share(ClaimedTotals(self._claimed, worker))
        watch = DiskWatch(
            self,
            disk_free_bytes_min=FREE_BYTES_MIN,
            hand_over=partial(broker.hand_over_leaderships, within_s=5.0),
            set_avoids_leadership=broker.cluster.set_avoids_leadership,
            set_disk_full=broker.cluster.set_disk_full,
            space=broker.cluster.space,
        )
        broker._tasks.start(watch.run(), name="disk watch")
        return watch

    def leave_free(self, size):
        self._total_bytes = self.used_bytes() + size

    def used_bytes(self):
        return sum(engine.stored_bytes() for engine in self._engines.values())

    def disk_free_bytes(self):
        return max(0, self._total_bytes - self.used_bytes())

    def disk_total_bytes(self):
        return self._total_bytes

    def restore_ballast(self):
        return True


def install(cluster):
    """Call it before the cluster starts."""
    cluster.small_disks = defaultdict(SmallDisk)
    cluster.options = replace(
        cluster.options,
        host=replace(cluster.options.host, room_bytes_min=FREE_BYTES_MIN // 2),
        reclaim=ReclaimOptions(disk_free_bytes_min=FREE_BYTES_MIN),
    )
