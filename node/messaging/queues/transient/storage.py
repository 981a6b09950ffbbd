"""Keeps each message of a transient queue either in memory or on disk.

A message beyond the queue's share of memory is *spilled* into a page (spill.py), where it stays
until it leaves the queue.
"""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused
from node.messaging.queues.transient.backlog import (
    HeldMessage,
    ReadyEntry,
    SpilledRange,
)
from node.messaging.queues.transient.budget import (
    MESSAGE_OVERHEAD_BYTES,
)
from node.messaging.queues.transient.host import InMemoryQueueHost
from node.messaging.queues.transient.spill import SpillAccount, SpillPage
from node.messaging.queues.transient.wakeup import Wakeup


class MessageStorage:
    """The memory and the pages that one queue uses. Sizes include MESSAGE_OVERHEAD_BYTES."""

    def __init__(self, queue_name: str, host: InMemoryQueueHost, wakeup: Wakeup) -> None:
        self._host = host
        self._wakeup = wakeup
        self.memory_bytes = 0
        self._spilled = SpillAccount(queue_name)

    @property
    def has_pages(self) -> bool:
        return bool(self._spilled.pages)

    def fits_in_memory(self, size: int) -> bool:
        return self._host.budget.fits(size, self.memory_bytes)

    def disk_refusal(self, size: int) -> RequestRefused | None:
        """Returns why so many bytes cannot be spilled, or None if they can."""
        return self._host.spill.refusal(self._spilled, size)

    def charge_memory(self, size: int) -> None:
        """Counts memory for the queue and its node. A negative size releases it."""
        self._host.counters.transient_bytes_now += size
        self.memory_bytes += size

    def store(
        self, message: HeldMessage, priority: int, *, has_receiver: bool, is_committed: bool
    ) -> RequestRefused | None:
        """Finds room for a new message, or returns why there is none."""
        budget = self._host.budget
        size = len(message.data) + MESSAGE_OVERHEAD_BYTES
        if not budget.fits(size, self.memory_bytes):
            # A committed message cannot be refused, so it exceeds the budget if the disk is full.
            spills = not is_committed or self.disk_refusal(size) is None
        elif budget.prefers_disk(self.memory_bytes):
            spills = not has_receiver and self.disk_refusal(size) is None
        else:
            spills = False
        if spills:
            return self._spill(message, priority)
        self.charge_memory(size)
        return None

    def read(self, message: HeldMessage) -> bytes | None:
        """Returns the serialized record. If it is only on disk, calls `load` and returns None."""
        data = message.content()
        if data is None and message.page is not None:
            self.load(message.page)
        return data

    async def fetch(self, page: SpillPage, index: int) -> bytes | None:
        """Waits for one record of a page. Returns None if the page is lost or has been freed."""
        while page.entries is None:
            if page.is_lost or not page.live:
                return None
            self.load(page)
            await self._wakeup.wait()
        data, _, _ = page.entries[index]
        return data

    def load(self, page: SpillPage) -> None:
        """Starts to read a page. The queue's wakeup runs when the page has arrived or is lost."""
        self._host.spill.load(page, self._wakeup.run)

    def free(self, entry: ReadyEntry) -> None:
        """Releases the room of messages that have left the queue."""
        if isinstance(entry, SpilledRange):
            self._host.spill.release(entry.page, entry.count)
        elif entry.page is not None:
            self._host.spill.release(entry.page, 1)
        else:
            self.charge_memory(-len(entry.data) - MESSAGE_OVERHEAD_BYTES)

    def free_all(self) -> None:
        self.charge_memory(-self.memory_bytes)
        self._host.spill.release_all(self._spilled)

    def _spill(self, message: HeldMessage, priority: int) -> RequestRefused | None:
        entry = message.data, message.body_bytes, message.expires_at
        page = self._host.spill.append(self._spilled, priority, entry)
        if isinstance(page, RequestRefused):
            return page
        assert page.entries is not None
        message.data = b""
        message.page = page
        message.index = len(page.entries) - 1
        return None
