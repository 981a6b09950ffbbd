"""Detects dead letters that their receivers cannot tell from published messages.

Before machine version 10, a queue publishes its dead letters through its exchange like any client,
and it still does so with those that were waiting at the upgrade. Only the state of the sending
partition shows that they have moved.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from node.base.rpc.fan_out import for_each
from node.cli.backup.calls import BackupCalls, PartitionId, places_of
from node.cli.backup.partition_copy import PartitionCopy
from node.cli.backup.topology import dead_letter_exchanges
from node.v1.backup_pb2 import BackupCatalog
from node.v1.catalog_pb2 import SUBSCRIPTION_KIND_QUEUE
from quorumq.errors import TopicNotFound

_SENDERS_AT_ONCE = 4  # Each needs a capture, of which an older node keeps only 16.

# For each queue that has given up records: its next dead-letter number, and how many wait.
_Progress = dict[str, tuple[int, int]]


class UnnumberedLetters:
    """Watches the partitions that may send such letters. An upgraded cluster has none."""

    def __init__(
        self, calls: BackupCalls, new_copy: Callable[[PartitionId], PartitionCopy]
    ) -> None:
        self._calls = calls
        self._new_copy = new_copy
        self._senders: dict[PartitionId, _Progress] = {}

    async def possible_receivers(self, rows: BackupCatalog) -> set[PartitionId]:
        """Returns the partitions of all queues if a letter may have moved since the last call."""
        routed = dead_letter_exchanges(rows)
        sending = {row.topic for row in rows.subscriptions if row.number in routed}
        senders: dict[PartitionId, _Progress] = {}

        async def read(place: PartitionId) -> None:
            with suppress(TopicNotFound):
                if not (await self._calls.inspect(place)).numbers_letters:
                    machine = await self._new_copy(place).read_state()
                    senders[place] = {
                        queue.subscription_id: (queue.next_dead_letter, queue.dead_letter_records)
                        for queue in machine.queues
                        if queue.next_dead_letter > 1
                    }

        places = places_of(topic for topic in rows.topics if topic.number in sending)
        await for_each(places, read, _SENDERS_AT_ONCE)
        earlier, self._senders = self._senders, senders
        # A sender that is no longer listed may have sent some before its deletion or upgrade.
        if all(senders.get(place) == earlier.get(place, {}) for place in {*earlier, *senders}):
            return set()
        queues = {row.topic for row in rows.subscriptions if row.kind == SUBSCRIPTION_KIND_QUEUE}
        return set(places_of(topic for topic in rows.topics if topic.number in queues))
