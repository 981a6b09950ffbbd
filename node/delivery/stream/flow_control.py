"""Slows the publishers of a partition whose Kafka consumer waits for the broker."""

from __future__ import annotations

from node.delivery.queue.flow_control import FlowControl
from node.log.produce.pauses import LaggingQueues
from node.store.replica.local import LocalReplica

_FETCHING_WEIGHT = 0.6  # A client works on one response while it fetches the next.

Readers = dict[tuple[int, str], "ReaderFlowControl"]  # by group id and connection


class ReaderFlowControl(FlowControl):
    """Follows one connection's fetches of a partition. It is among `readers` while it is active."""

    def __init__(
        self, local: LocalReplica, connection_id: str, lagging: LaggingQueues, readers: Readers
    ) -> None:
        super().__init__(lagging, local.group_id, connection_id)
        self._store = local.store
        self._readers = readers
        self._reader_key = local.group_id, connection_id
        self._offset = 0
        self._delivered = 0
        self._fetched_at = self._now()
        readers[self._reader_key] = self

    def fetched(self, offset: int, waited_s: float) -> None:
        """Takes a response that begins at `offset` and took `waited_s` to fill."""
        is_continued = self.is_active and offset > self._offset
        if is_continued:
            self._delivered += offset - self._offset
        self._offset = offset
        now = self._observe()
        if not is_continued:  # A seek can begin a replay at any time.
            self._history_end = sum(self._progress())
        elif not self._is_replaying():
            self._starved_until = self._after_waiting(
                self._starved_until, _FETCHING_WEIGHT * waited_s, self._fetched_at
            )
        self._fetched_at = now

    def stop(self) -> None:
        super().stop()
        del self._readers[self._reader_key]

    def _progress(self) -> tuple[int, int]:
        return self._delivered, max(0, self._store.machine.stable_offset - self._offset)

    def _has_consumers(self) -> bool:
        return True
