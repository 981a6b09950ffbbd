"""Finds the offsets of stream queues, and counts their messages and consumers."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerMethod, peer_method
from node.base.records.ingest import NUMBER_MAX
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_all
from node.delivery.dead_letters.pending import PendingLetters
from node.log.read.redriven import redriven_records
from node.messaging.queues.following.readers import TopicReaders
from node.messaging.queues.streams.options import StartKind, StreamStart
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import blocking_transaction
from node.store.replica.store import PartitionStore
from node.v1 import consume_pb2 as own
from node.v1.queue_counts_pb2 import StreamConsumerCounts
from quorumq.v1.queues_pb2 import QueueInfo

_CONSUMERS = peer_method("stream.consumers", own.StreamConsumersRequest, QueueInfo)
_ALL_CONSUMERS = peer_method("stream.all_consumers", Empty, StreamConsumerCounts)


class StreamViews:
    """Holds what all stream queues of a node use. Its methods raise RequestRefused."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, readers: TopicReaders) -> None:
        self.readers = readers
        self._cluster = cluster
        self._router = router
        self._consumers = Counter[str]()  # of this node, by topic id
        self.count = router.offer("stream.count", self._count)
        self._locate = router.offer("stream.locate", _locate)
        cluster.calls.serve(_CONSUMERS, self._serve_consumers)
        cluster.calls.serve(_ALL_CONSUMERS, self._serve_all_consumers)

    async def offset_of(self, topic: Topic, start: StreamStart, deadline: Deadline) -> int:
        """Returns the offset of a start, clamped between the stream's first and next offset."""
        request = own.LocateInStreamRequest()
        match start.kind:
            case StartKind.FIRST | StartKind.OFFSET:
                request.offset = _clamped(start.value)
            case StartKind.NEXT:
                request.offset = NUMBER_MAX
            case StartKind.LAST:
                request.last_batch = True
            case StartKind.TIME_MS:
                request.time_ms = _clamped(start.value)
            case StartKind.AGE_MS:
                request.time_ms = _clamped(self.readers.time.now_ms() - start.value)
        topic = self._router.catalog.topic_by_id(topic.topic_id) or topic  # It may have moved.
        return (await self._router.ask(topic.group_ids[0], self._locate, request, deadline)).offset

    def add_consumer(self, topic_id: str) -> None:
        self._consumers[topic_id] += 1

    def remove_consumer(self, topic_id: str) -> None:
        self._consumers[topic_id] -= 1
        if not self._consumers[topic_id]:
            del self._consumers[topic_id]

    async def count_consumers(self, topic_id: str, deadline: Deadline) -> int | None:
        """Adds up the consumers of all nodes that answer in time, since no leader knows them.
        Returns None instead of 0 if a reachable node has not answered."""
        request = own.StreamConsumersRequest(topic_id=topic_id)
        answers = await self._ask_peers(_CONSUMERS, request, deadline)
        total = self._consumers[topic_id] + sum(one.consumers for one in answers if one)
        return total if total or all(answers) else None

    async def count_all_consumers(self, deadline: Deadline) -> Counter[str] | None:
        """Returns the consumers by topic id, or None if a reachable node has not answered."""
        total = self._consumers.copy()
        for answer in await self._ask_peers(_ALL_CONSUMERS, Empty(), deadline):
            if answer is None:
                return None
            total.update(dict(answer.consumers))
        return total

    async def _ask_peers[Q, R](
        self, method: PeerMethod[Q, R], request: Q, deadline: Deadline
    ) -> list[R | None]:
        """Returns the answer of each reachable node, or None in its place if it is late."""
        within = deadline.half()
        answers: list[R | None] = []

        async def ask(node_id: int) -> None:
            answer = await self._router.ask_node(node_id, method, request, within)
            if answer is not None or self._router.reaches(node_id):
                answers.append(answer)

        await ask_all(list(self._cluster.peers), ask)
        return answers

    async def _count(self, local: LocalReplica, request: own.CountQueueRequest) -> QueueInfo:
        """Counts the stream's messages, without those that a redrive has taken or returned."""
        await local.group.read_index()
        returned = 0
        if local.store.machine.redrives.has_returned:
            redriven = await redriven_records(local.store)
            returned = redriven.count(local.store)
        return stream_counts(self._router.catalog, local, returned)

    async def _serve_consumers(self, request: own.StreamConsumersRequest) -> QueueInfo:
        return QueueInfo(consumers=self._consumers[request.topic_id])

    async def _serve_all_consumers(self, _request: Empty) -> StreamConsumerCounts:
        return StreamConsumerCounts(consumers=self._consumers)


def stream_counts(catalog: TopicCatalog, local: LocalReplica, returned: int = 0) -> QueueInfo:
    """Counts the stored messages of a stream, less the `returned` ones. Raises CorruptRow."""
    stored = PendingLetters(catalog, local, with_settled=True).count()
    info = QueueInfo(ready_messages=max(0, stored - returned), delayed_messages=0)
    if (blocking := blocking_transaction(local)) is not None:
        info.withheld_messages = blocking.withheld_records
        info.blocking_transaction_id = blocking.transaction_id
    return info


def _clamped(number: int) -> int:
    return max(0, min(number, NUMBER_MAX))


async def _locate(
    local: LocalReplica, request: own.LocateInStreamRequest
) -> own.LocateInStreamResponse:
    await local.group.read_index()
    store = local.store
    end = store.machine.stable_offset
    if request.last_batch:
        offset = await Fetcher().read(_last_batch, store, end)
    elif request.HasField("time_ms"):
        offset = await Fetcher().read(store.offset_appended_at, request.time_ms)
    else:
        offset = request.offset
    return own.LocateInStreamResponse(offset=max(store.machine.first_offset, min(offset, end)))


def _last_batch(store: PartitionStore, end: int) -> int:
    """Returns the base offset of the last batch that was not aborted or deleted, or else `end`."""
    # This finds the first offset from which no live record remains below `end`.
    live_end = bisect_left(range(end), end, key=store.machine.live_offset)
    row = store.find(live_end - 1) if live_end else None
    return end if row is None else row.base_offset
