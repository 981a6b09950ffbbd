"""Answers reads of retained messages on the leader of their topic.

The index is derived from the topic's records. The first read builds it, each later one applies the
records that have arrived since, and it is dropped when it has not been read for a while.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice

from cluster.api import NotLeader
from node.base.filters.topic_filters import has_wildcards, matches_topic, name_fault
from node.base.work.pace import pause_if_due
from node.log.read.held_back import await_transactions
from node.log.redis_streams.pages import fill_at
from node.messaging.mqtt.log_records import LogRecord, read_records
from node.messaging.mqtt.retained.index import IndexEntry, RetainedIndex
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1.entries_pb2 import EntryPage
from node.v1.mqtt_topics_pb2 import ReadRetainedRequest, RetainedPage
from quorumq.v1.records_pb2 import Record

INDEX_BYTES_MAX = 64 << 20  # of one namespace
IDLE_S = 600.0

# These bound one page: its names, its size, and its reads of up to 8 MiB of batches each.
_SCANNED_MAX = 5_000
_PAGE_BYTES = 1 << 20
_READS_MAX = 16
_SWEPT_MAX = 1_000  # names for each page, while the index is full


class _IndexedTopic:
    """Holds the index of one replica in one term. Its progress survives a cancelled caller."""

    def __init__(self, local: LocalReplica, now_ms: Callable[[], int]) -> None:
        self.local = local
        self.term = local.store.leader_term
        self.used_at = 0.0
        self._now_ms = now_ms
        self._index = RetainedIndex()
        self._lock = asyncio.Lock()  # Callers take turns, so that they share one time slice.
        self._unapplied: Iterator[LogRecord] = iter(())  # read from the log, but not indexed yet
        self._next_offset = 0  # the offset after `_unapplied`
        self._sweep_from = b""  # the name at which the next sweep begins

    async def page(self, request: ReadRetainedRequest) -> RetainedPage:
        async with self._lock:
            await pause_if_due(owner=self._lock)
            page = None
            while page is None:
                await self._catch_up()
                page = await self._read(request)
            if self._index.size_bytes >= INDEX_BYTES_MAX:
                self._sweep()
            page.message_count = self._index.count
            page.is_full = self._index.size_bytes >= INDEX_BYTES_MAX
            return page

    async def _catch_up(self) -> None:
        """Applies the new records to the index. An empty or expired record deletes its name."""
        end = self.local.store.machine.stable_offset
        now_ms = self._now_ms()
        while True:
            for offset, record, expires_at_ms in self._unapplied:
                size = record.ByteSize()
                name = record.key
                if _is_topic_name(name):
                    if not record.value or 0 < expires_at_ms <= now_ms:
                        self._index.remove(name)
                    else:
                        self._index.put(name, offset, expires_at_ms, size)
                await pause_if_due(owner=self._lock)
            begin = self._next_offset
            if begin >= end:
                return
            self._unapplied, self._next_offset = read_records(self.local, begin)
            if self._next_offset == begin:  # The replica is being deleted.
                raise NotLeader("the replica has no records")

    async def _read(self, request: ReadRetainedRequest) -> RetainedPage | None:
        """Returns a page, or None if a record has been removed and the caller must retry."""
        entries, next_after = await self._matching(request)
        machine = self.local.store.machine
        removed = [entry for entry in entries if machine.live_offset(entry.offset) != entry.offset]
        if removed:
            for entry in removed:  # If a later record has replaced it, the catch-up finds that.
                self._index.remove(entry.name)
            return None
        while (records := await self._records(entries)) is None:
            # The page needs too many reads, so it is cut to a quarter.
            entries = entries[: len(entries) // 4 or 1]
            next_after = entries[-1].name
        if len(records) < len(entries):  # A record was removed during the read.
            return None
        return RetainedPage(
            records=[records[entry.name] for entry in entries],
            expires_at_ms=[entry.expires_at_ms for entry in entries],
            next_after=next_after.decode(),
        )

    async def _records(self, entries: list[IndexEntry]) -> dict[bytes, bytes] | None:
        """Reads in the order of offsets, which opens each batch once. Returns None if the records
        are spread over too many large batches for one page."""
        offsets = sorted(entry.offset for entry in entries)
        records = dict[bytes, bytes]()
        for _ in range(_READS_MAX):
            found = EntryPage()
            handled_count = await fill_at(found, self.local.store, offsets)
            del offsets[:handled_count]
            records.update((Record.FromString(data).key, data) for data in found.records)
            if not offsets:
                await pause_if_due(owner=self._lock)
                return records
            await asyncio.sleep(0)
        return None

    async def _matching(self, request: ReadRetainedRequest) -> tuple[list[IndexEntry], bytes]:
        """Returns the entries of one page, and the name after which the next page begins. That name
        is empty on the last page. Expired entries are removed on the way."""
        now_ms = self._now_ms()
        matches: list[IndexEntry] = []
        expired: list[bytes] = []
        last_name = b""
        size = 0
        for number, entry in enumerate(_candidates(self._index, request)):
            if number == _SCANNED_MAX or len(matches) >= request.count_max or size >= _PAGE_BYTES:
                break
            last_name = entry.name
            if 0 < entry.expires_at_ms <= now_ms:
                expired.append(last_name)
            elif _is_selected(entry, request):
                matches.append(entry)
                size += entry.record_bytes
            await pause_if_due(owner=self._lock)
        else:  # No candidate is left, so this is the last page.
            last_name = b""
        for name in expired:
            self._index.remove(name)
        return matches, last_name

    def _sweep(self) -> None:
        """Frees the room of some expired messages, which no subscription may ever ask for."""
        entries = list(islice(self._index.entries(self._sweep_from), _SWEPT_MAX))
        now_ms = self._now_ms()
        self._sweep_from = entries[-1].name if len(entries) == _SWEPT_MAX else b""
        for entry in entries:
            if 0 < entry.expires_at_ms <= now_ms:
                self._index.remove(entry.name)


def _candidates(index: RetainedIndex, request: ReadRetainedRequest) -> Iterator[IndexEntry]:
    topic_filter = request.topic_filter or "#"
    if has_wildcards(topic_filter) and not request.names:
        return index.candidates(topic_filter.encode(), request.after.encode())
    exact_names = request.names or [topic_filter]
    names = (name.encode() for name in exact_names if name > request.after)
    return filter(None, map(index.get, names))


def _is_selected(entry: IndexEntry, request: ReadRetainedRequest) -> bool:
    if request.HasField("end_offset") and entry.offset >= request.end_offset:
        return False
    return not request.topic_filter or matches_topic(request.topic_filter, entry.name.decode())


def _is_topic_name(key: bytes) -> bool:
    """Returns whether a key is a valid MQTT topic, since any producer can write records here."""
    try:
        return not name_fault(key.decode())
    except UnicodeDecodeError:
        return False


class RetainedLeader:
    """Offers `read`, which sees every retained message that was stored before it."""

    def __init__(self, router: PartitionRouter, now_ms: Callable[[], int]) -> None:
        self._router = router
        self._now_ms = now_ms
        self._loop = asyncio.get_running_loop()
        self._topics: dict[int, _IndexedTopic] = {}  # by group
        self._timer: asyncio.TimerHandle | None = None
        self.read = router.offer("mqtt.read_retained", self._read, relays=True)
        router.watch_led(self._led_changed)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def _read(self, local: LocalReplica, request: ReadRetainedRequest) -> RetainedPage:
        await local.group.read_index()
        # An acknowledged message may lie in or behind the transaction of a publish at QoS 2.
        machine = local.store.machine
        end = local.store.machine.visible_end
        if not await await_transactions(local.store, lambda: machine.stable_offset < end):
            raise LeaderNotReady("a transaction holds back retained messages")
        topic = self._topics.get(local.group_id)
        if topic is None or topic.local is not local or topic.term != local.store.leader_term:
            topic = self._topics[local.group_id] = _IndexedTopic(local, self._now_ms)
        topic.used_at = self._loop.time()
        if self._timer is None:
            self._timer = self._loop.call_later(IDLE_S, self._drop_idle)
        return await topic.page(request)

    def _led_changed(self, group_id: int) -> None:
        if group_id in self._topics and self._router.led_here(group_id, loads=False) is None:
            del self._topics[group_id]

    def _drop_idle(self) -> None:
        since = self._loop.time() - IDLE_S
        self._topics = {key: one for key, one in self._topics.items() if one.used_at > since}
        self._timer = self._loop.call_later(IDLE_S, self._drop_idle) if self._topics else None
