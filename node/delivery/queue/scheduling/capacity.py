"""Computes how many more records a queue may lease, whatever credit its consumers have.

For example, a queue with a `leased_records_max` of 1,000 has 990 records on lease. An entry that
acknowledges 50 of them may lease 60. If a rate limit has tokens for only 20, it may lease 20.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.delivery.queue.scheduling.batch_sizes import BatchSizes
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.partition.queues.queue import Queue
from node.partition.queues.rows import within
from node.store.metadata.topics.subscription_settings import QueueSettings

LEASES_PER_TURN = 160  # One iteration of the event loop can apply and send this many.


class LeaseCapacity:
    """Creates the LeaseBuilder of each entry. The leader keeps the public fields current."""

    def __init__(self, queue: Queue, sizes: BatchSizes) -> None:
        self.is_held = False  # Nothing is leased until older partitions are finished.
        self.allowance: int | None = None  # the records that the next entry may lease, if limited
        self.is_closed = False  # Consumers are to see an empty queue; see leader/gate.py.
        self._queue = queue
        self._sizes = sizes

    def new_builder(
        self,
        consumers: ConsumerSelector,
        settings: QueueSettings,
        index: int,
        available: int,
        settled: Sequence[int] = (),
    ) -> LeaseBuilder:
        """Returns a builder that divides `available` records in the entry at `index`, which also
        carries the acknowledgements in `settled`."""
        queue = self._queue
        capacity = 0
        if not (queue.is_backpressured or self.is_held):
            leased = queue.leased_records + consumers.proposed_records
            capacity = settings.leased_records_max - leased
            is_near_limit = 2 * capacity < settings.leased_records_max
            if settled and is_near_limit:
                capacity += self._count_settled(settled)
        self._sizes.read_bytes = 0
        leases = LeaseBuilder(consumers, self._sizes, settings, index, capacity, available)
        if self.allowance is not None:
            leases.restrict(self.allowance)
        return leases

    def _count_settled(self, settled: Sequence[int]) -> int:
        """Returns how many leased records these acknowledgements are certain to settle."""
        leaving: dict[int, int] = {}  # bits by lease
        for lease_id, first, count in zip(*[iter(settled)] * 3, strict=True):
            lease = self._queue.leases.get(lease_id)
            bits = within(lease, first, count) if lease else 0
            if bits.bit_count() == count:  # Only then does the lease hold the whole range.
                leaving[lease_id] = leaving.get(lease_id, 0) | bits
        return sum(bits.bit_count() for bits in leaving.values())
