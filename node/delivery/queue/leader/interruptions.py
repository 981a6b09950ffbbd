"""Remembers the sessions that a hand-over to a standby cluster has interrupted, so that their
queues' leaders can close them if the hand-over is cancelled.

The log cannot record their end, because the partition is read-only by then. Every replica keeps
them in memory instead, so that they survive a change of the leader.
"""

from __future__ import annotations

from contextlib import suppress

from cluster.api import OF_ONE_GROUP
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.shared_store import SharedStore


class Interruptions:
    """Stores each queue's next session number at the hand-over. All lower ones were interrupted."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._next_sessions: dict[tuple[int, str], int] = {}  # by group and subscription
        router.watch_read_only(self._note_all)

    def note(self, group_id: int, machine: PartitionMachine) -> None:
        for queue in machine.queues:
            if queue.sessions:
                self._next_sessions[group_id, queue.subscription_id] = queue.next_session

    def sessions_below(self, group_id: int, queue: Queue) -> int:
        """Returns the number below which the queue's sessions were interrupted, or 0."""
        key = group_id, queue.subscription_id
        below = self._next_sessions.get(key, 0)
        if 0 < below < queue.next_session:  # Until a consumer returns, each new leader needs it.
            del self._next_sessions[key]
        return below

    def _note_all(self) -> None:
        if not self._router.catalog.is_mirrored:
            return
        for local in self._router.replicas():
            store = local.store
            if isinstance(store, SharedStore):
                for number in filter(self._is_handed_over, list(store.awake)):
                    with suppress(*OF_ONE_GROUP):  # Requests report the damage.
                        self.note(store.id_of(number), store.instance(number).machine)
            elif self._is_handed_over(local.topic):
                self.note(local.group_id, store.machine)

    def _is_handed_over(self, topic_number: int) -> bool:
        catalog = self._router.catalog
        return catalog.is_passive(topic_number) and not catalog.is_filled(topic_number)
