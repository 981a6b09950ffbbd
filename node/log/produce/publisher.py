"""Merges the records that protocol adapters publish one by one into batches per partition.

Each call becomes a `Publication`, which collects the outcomes of its records. The records wait in
the batchers of their partitions (batcher.py), together with those of all other connections.

    publish             awaits the outcomes, and is refused if there is no room
    submit              reports them to a callback; its caller waits for `room` beforehand
    submit_copies       works like `submit` for several topics of a shared group
    submit_anonymous    serves a native Produce call with a single record
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial

from cluster.api import RandomSource
from cluster.interfaces import StorageError
from cluster.tasks import TaskGroup
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.log.produce.batch_sender import SenderContext
from node.log.produce.batcher import BatcherContext, PartitionBatcher
from node.log.produce.batcher_table import BatcherTable
from node.log.produce.budget import Budget
from node.log.produce.fan_out_window import FanOutWindow
from node.log.produce.group_batcher import GroupBatcher
from node.log.produce.group_copies import GroupCopies, Lane
from node.log.produce.group_requests import GroupRequests
from node.log.produce.publications import (
    RECORD_OVERHEAD_BYTES,
    OnOutcomes,
    Outcome,
    PendingRecord,
    Publication,
    PublicationTimeouts,
    PublishOptions,
)
from node.log.produce.send_queues import draining, no_room
from node.log.produce.service import ProduceService
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.producer_ids import ProducerIds
from quorumq.v1.records_pb2 import Record

_WITHDRAWAL_S = 0.02  # Thousands of connections can end together, and then share one search.


class BatchingPublisher:
    """Serves all connections of a node, with one `PartitionBatcher` for each partition in use.

    Unanswered records may take `bytes_max` in all, and `partition_bytes_max` for one partition,
    so that a partition without a leader leaves room for the others.
    """

    def __init__(
        self,
        *,
        router: PartitionRouter,
        produce: ProduceService,
        producer_ids: ProducerIds,
        random: RandomSource,
        tasks: TaskGroup,
        window: FanOutWindow,
        bytes_max: int,
        partition_bytes_max: int,
    ) -> None:
        self._router = router
        self._timeouts = PublicationTimeouts()
        self._tasks = tasks
        self.shares = produce.shares
        self.flow = produce.node.flow
        self._gate = produce.queues.gate
        self.waiting = self._gate.waiting
        self._budget = Budget(bytes_max=bytes_max)
        sending_budget = Budget(bytes_max=bytes_max)
        requests = GroupRequests(router.catalog, produce.groups, producer_ids)
        self.groups = GroupBatcher(requests, window, sending_budget, tasks)
        context = BatcherContext(
            catalog=router.catalog,
            produce=produce,
            tasks=tasks,
            budget=self._budget,
            senders=SenderContext(produce.queues, tasks, sending_budget),
            window=window,
            partition_bytes_max=partition_bytes_max,
            join_lane=self.groups.join,
        )
        self._batchers = BatcherTable(context, producer_ids, random)
        self._is_stopping = False
        self._withdrawal: asyncio.TimerHandle | None = None

    @property
    def held_bytes(self) -> int:
        return self._budget.bytes

    def has_room(self, topics: Sequence[Topic]) -> bool:
        """Returns whether the node and all partitions of these topics can accept another record."""
        if not self._budget.requests:
            return not self._gate.is_closed
        return not any(map(self._batchers.full_budget, topics or (None,)))

    async def room(self, topic: Topic | None) -> None:
        """Returns when `has_room` is true. Another caller may take the room first."""
        while (budget := self._batchers.full_budget(topic)) is not None:
            await budget.given()

    # --- publishing ------------------------------------------------------------------------------

    async def publish(
        self,
        name: str,
        topic_id: str | None,
        records: Sequence[Record],
        encoded: Sequence[bytes],
        call: Call,
    ) -> list[Outcome]:
        """Returns the outcome of each record. Raises RequestRefused if it accepts none of them.

        `encoded` holds the serialized records. If the caller is cancelled, those that have not
        been sent yet are dropped.
        """
        if self._gate.is_closed:
            raise no_room("this node is at its memory_limit")
        deadline = Deadline.of(call)
        topic = await self._router.topic(name, topic_id, deadline)
        if user := call.restricted_user:
            self.shares.take(user, _held_bytes(encoded))
        try:
            outcomes = await self._publish_once(topic, records, encoded, deadline)
            return await self._reroute_stale(topic, records, encoded, outcomes, deadline)
        finally:
            if user:
                self.shares.give(user, _held_bytes(encoded))

    async def _publish_once(
        self,
        topic: Topic,
        records: Sequence[Record],
        encoded: Sequence[bytes],
        deadline: Deadline,
        partition: int | None = None,
    ) -> list[Outcome]:
        if self._is_stopping:
            raise draining()
        if not records:
            return []
        if partition is None:
            batchers = self._batchers.of_records(topic, records)
        else:
            batchers = [self._batchers.of_partition(topic, partition)] * len(records)
        self._check_room(batchers, encoded)
        publication = Publication(len(records), deadline.at, topic.partition_epoch, self._timeouts)
        for request_index, (batcher, record, data) in enumerate(
            zip(batchers, records, encoded, strict=True)
        ):
            batcher.add(
                PendingRecord(publication, request_index, data, has_dedup_id=bool(record.dedup_id))
            )
        for batcher in dict.fromkeys(batchers):
            batcher.flush()
        return await publication.outcomes()

    def _check_room(self, batchers: Sequence[PartitionBatcher], encoded: Sequence[bytes]) -> None:
        sizes: dict[PartitionBatcher, int] = {}
        for batcher, data in zip(batchers, encoded, strict=True):
            sizes[batcher] = sizes.get(batcher, 0) + len(data) + RECORD_OVERHEAD_BYTES
        if not self._budget.fits(sum(sizes.values())):
            raise no_room()
        if not all(batcher.budget.fits(size) for batcher, size in sizes.items()):
            raise no_room()

    def submit(
        self,
        topic: Topic,
        encoded: Sequence[bytes],
        options: PublishOptions,
        done: OnOutcomes,
        *,
        has_dedup_ids: bool,
        fan_out: Hashable = None,
        partition: int | None = None,
    ) -> None:
        """Queues serialized records after those of earlier calls.

        It never refuses for lack of room, so the caller must wait for `room` first.

        - `done` receives the outcomes in a later iteration of the event loop.
        - `has_dedup_ids` applies to all records or to none.
        - `fan_out` marks the copies of a widely routed message, which wait for the `FanOutWindow`.
        - `partition` overrides the keys of the records.
        """
        if self._is_stopping or options.submitter.is_withdrawn:
            _refuse_soon(encoded, done)
            return
        if topic.partitions == 1 or partition is not None:
            batchers = [self._batchers.of_partition(topic, partition or 0)] * len(encoded)
        else:
            batchers = self._batchers.of_records(topic, list(map(Record.FromString, encoded)))
        publication, report = self._open(topic, encoded, options, done, fan_out, partition)
        for request_index, data in enumerate(encoded):
            batchers[request_index].add(
                PendingRecord(publication, request_index, data, has_dedup_id=has_dedup_ids)
            )
        for batcher in dict.fromkeys(batchers):
            batcher.flush()
        publication.report_to(report)

    def submit_copies(
        self,
        topics: Sequence[Topic],
        encoded: Sequence[bytes],
        options: PublishOptions,
        listener_for: Callable[[Topic], OnOutcomes],
        done: Callable[[], None],
        *,
        has_dedup_ids: bool,
        lane: Lane,
        delay_s: float,
    ) -> None:
        """Queues records that fit into one batch for each of the topics, which are in the lane's
        group. An idle lane begins after the delay.

        A topic that does not simply store them reports to the callback that `listener_for` returns.
        `done` is called when each topic has stored them or has such a listener.
        """
        if self._is_stopping or options.submitter.is_withdrawn:
            for topic in topics:
                _refuse_soon(encoded, listener_for(topic))
            asyncio.get_running_loop().call_soon(done)
            return
        size = _held_bytes(encoded)
        overhead_bytes = len(encoded) * RECORD_OVERHEAD_BYTES
        is_stored_once = self.groups.requests.stores_once(size - overhead_bytes)
        repeat_bytes = overhead_bytes if is_stored_once else size
        charged_bytes = size + repeat_bytes * (len(topics) - 1)
        copies = GroupCopies(
            lane=lane,
            records=encoded,
            size=size,
            repeat_bytes=repeat_bytes,
            has_dedup_ids=has_dedup_ids,
            answer_by=options.answer_by,
            options=options,
            listener_for=listener_for,
            publication_for=self._open_unpacked,
            ended=partial(self._release_copies, charged_bytes, done),
        )
        self._timeouts.add(copies)
        self._budget.take(charged_bytes)
        if options.user:
            self.shares.add(options.user, charged_bytes)
        self.groups.open(lane, delay_s)
        for topic in topics:
            self._batchers.of_partition(topic, 0).add_copies(copies, topic)

    def _release_copies(self, size: int, done: Callable[[], None], copies: GroupCopies) -> None:
        self._timeouts.remove(copies)
        self._budget.give(size)
        if copies.options.user:
            self.shares.give(copies.options.user, size)
        # The caller may submit more, which must not find a batcher in the middle of a change.
        asyncio.get_running_loop().call_soon(done)

    def _open_unpacked(self, copies: GroupCopies, topic: Topic) -> Publication:
        done = copies.listener_for(topic)
        fan_out = copies.lane.fan_out
        publication, report = self._open(topic, copies.records, copies.options, done, fan_out, None)
        publication.report_to(report)
        return publication

    def _open(
        self,
        topic: Topic,
        encoded: Sequence[bytes],
        options: PublishOptions,
        done: OnOutcomes,
        fan_out: Hashable,
        partition: int | None,
    ) -> tuple[Publication, OnOutcomes]:
        """Charges the user for submitted records. Returns their publication, and the callback that
        it must report to."""
        publication = Publication(
            len(encoded),
            options.answer_by,
            topic.partition_epoch,
            self._timeouts,
            waits_for_disk=options.waits_for_disk,
            fan_out=fan_out,
            submitter=options.submitter,
        )
        if options.user:
            size = _held_bytes(encoded)
            self.shares.add(options.user, size)
            done = partial(self._release_share, options.user, size, done)
        report = partial(
            self._report_or_reroute, topic, partition, encoded, options.answer_by, done
        )
        return publication, report

    def _release_share(
        self, user: str, size: int, done: OnOutcomes, outcomes: list[Outcome]
    ) -> None:
        self.shares.give(user, size)
        done(outcomes)

    def _report_or_reroute(
        self,
        topic: Topic,
        partition: int | None,
        encoded: Sequence[bytes],
        answer_by: float,
        done: OnOutcomes,
        outcomes: list[Outcome],
    ) -> None:
        async def reroute() -> None:
            records = list(map(Record.FromString, encoded))
            deadline = Deadline(answer_by - asyncio.get_running_loop().time())
            done(await self._reroute_stale(topic, records, encoded, outcomes, deadline, partition))

        if not self._is_stopping and any(map(_is_stale, outcomes)):
            self._tasks.start(reroute(), name="reroute")
        else:
            done(outcomes)

    def submit_anonymous(
        self,
        topic: Topic,
        partition: int,
        encoded: bytes,
        answer_by: float,
        *,
        partition_epoch: int,
        has_dedup_id: bool,
    ) -> Publication:
        """Queues a record for a batch without a producer identity, which needs no controller but
        is not repeated after a failover. Raises RequestRefused if it does not accept the record."""
        if self._is_stopping:
            raise draining()
        batcher = self._batchers.of_partition(topic, partition, has_identity=False)
        size = len(encoded) + RECORD_OVERHEAD_BYTES
        if not (self._budget.fits(size) and batcher.budget.fits(size)):
            raise no_room()
        publication = Publication(1, answer_by, partition_epoch, self._timeouts)
        batcher.add(PendingRecord(publication, 0, encoded, has_dedup_id=has_dedup_id))
        batcher.flush()
        return publication

    async def _reroute_stale(
        self,
        topic: Topic,
        records: Sequence[Record],
        encoded: Sequence[bytes],
        outcomes: list[Outcome],
        deadline: Deadline,
        partition: int | None = None,
    ) -> list[Outcome]:
        """Publishes again the records that were refused because the topic has new partitions.

        The refused records of a key are always its last ones, so their order is preserved.
        """
        while stale := [index for index, outcome in enumerate(outcomes) if _is_stale(outcome)]:
            try:
                topic = await self._router.next_epoch(topic, deadline)
                again = await self._publish_once(
                    topic,
                    [records[n] for n in stale],
                    [encoded[n] for n in stale],
                    deadline,
                    partition,
                )
            except RequestRefused as refused:
                again = [refused] * len(stale)
            for request_index, outcome in zip(stale, again, strict=True):
                outcomes[request_index] = outcome
        return outcomes

    # --- giving up -------------------------------------------------------------------------------

    def end_withdrawn_soon(self) -> None:
        """Times out the unanswered records of the submitters that have left. Those that have been
        sent, or share a batch with the records of others, may still be stored."""
        if self._withdrawal is None and not self._is_stopping:
            loop = asyncio.get_running_loop()
            self._withdrawal = loop.call_later(_WITHDRAWAL_S, self._end_withdrawn)

    def _end_withdrawn(self) -> None:
        self._withdrawal = None
        with suppress(StorageError):  # A node whose storage has failed closes its connections too.
            for publication in self._timeouts:
                if publication.is_withdrawn:
                    publication.time_out()
            for batcher in self._batchers:
                batcher.end_withdrawn()
            self.groups.end_withdrawn()

    async def stop(self, *, within_s: float) -> None:
        """Accepts no more records, and refuses those that are still unsent after `within_s`."""
        self._is_stopping = True
        if self._withdrawal is not None:
            self._withdrawal.cancel()
        await wait_at_most(within_s, self._budget.empty())
        for batcher in list(self._batchers):
            batcher.stop(draining())


def _refuse_soon(encoded: Sequence[bytes], done: OnOutcomes) -> None:
    refusals: list[Outcome] = [draining()] * len(encoded)
    asyncio.get_running_loop().call_soon(done, refusals)


def _is_stale(outcome: Outcome) -> bool:
    return isinstance(outcome, RequestRefused) and outcome.reason == "STALE_PARTITIONS"


def _held_bytes(encoded: Sequence[bytes]) -> int:
    return sum(map(len, encoded)) + len(encoded) * RECORD_OVERHEAD_BYTES
