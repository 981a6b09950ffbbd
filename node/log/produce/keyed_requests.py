"""Splits produce requests that name no partition by the keys of their records.

When partitions are added, the shares that the old slot map routed are refused, and their records
are split again. Requests are rerouted in their order of arrival, and new ones wait for that, so no
record overtakes another with the same key.

A *share* is the part of a request that goes to one partition. The *slot map* assigns the hashes of
keys to partitions, and `partition_epoch` is its version.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from cluster.api import RandomSource
from node.base.records.batches import PartitionShare, batch_of, records_of, split_by_partition
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.work.steps import Steps, completed
from node.log.produce.batch import ProducedBatch
from node.log.produce.split_answer import Answer, combined_answer
from node.store.metadata.partition_router import PartitionRouter, growth_unfinished, topic_deleted
from node.store.metadata.topics.key_hashes import partitioner_of
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.v1 import wire_pb2 as wire
from quorumq.v1.admin_pb2 import KeyHash
from quorumq.v1.errors_pb2 import REASON_STALE_PARTITIONS


@dataclass(slots=True, eq=False, kw_only=True)
class KeyedRequest:
    """Holds one request. `topic` has the slot map that routed its `shares`.

    `outcomes` are final, and the records at the `stale` indexes have to be routed again.

    A request is *under way* until all its shares are finished. If some records are stale by then,
    it is *suspended*, which `timer` shows, until a newer slot map puts it under way again or the
    time `answer_by` comes. A share that finishes unanswered means that the caller has left.
    """

    topic: Topic
    batch: bytes | memoryview
    request_id: int
    answer: Answer
    finished: Callable[[], None]
    begun_at: float
    key_hash: KeyHash  # applies if the topic sets none
    answer_by: float = 0.0
    shares: list[ProducedBatch] = field(default_factory=list)
    unanswered: int = 0  # shares without a response
    unfinished: int = 0  # shares that their send queue has not released
    outcomes: list[tuple[Sequence[int], wire.ProduceResponse]] = field(default_factory=list)
    stale: list[int] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None  # set while it waits for a newer slot map

    def answered(self, request_indexes: Sequence[int], response: wire.ProduceResponse) -> None:
        """Records a share's response. Records with dedup ids are checked one by one, so a share
        may be stale in part."""
        self.unanswered -= 1
        if response.error.reason == REASON_STALE_PARTITIONS:
            self.stale += request_indexes
            return
        if any(result.error.reason == REASON_STALE_PARTITIONS for result in response.results):
            results = dict(zip(request_indexes, response.results, strict=True))
            stale = [
                p for p in request_indexes if results[p].error.reason == REASON_STALE_PARTITIONS
            ]
            self.stale += stale
            for request_index in stale:
                del results[request_index]
            request_indexes = list(results)
            response = wire.ProduceResponse(
                partition=response.partition,
                results=results.values(),
                duplicate=all(result.duplicate for result in results.values()),
            )
        self.outcomes.append((request_indexes, response))


class KeyedShares(list[ProducedBatch]):
    """Lists the shares of a request. The request refers to them only once they are sent, so that
    a refused one leaves no reference cycle."""

    request: KeyedRequest


@dataclass(slots=True)
class _TopicRequests:
    """Holds the unfinished requests of a topic in order of arrival, and counts their epochs."""

    requests: dict[KeyedRequest, None] = field(default_factory=dict)
    epochs: Counter[int] = field(default_factory=Counter)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    suspended: int = 0  # requests that wait for a newer slot map

    def has_older(self, topic: Topic) -> bool:
        return any(count and epoch < topic.partition_epoch for epoch, count in self.epochs.items())


class KeyedRequests:
    """Splits and reroutes a node's requests. `send` queues a share for its partition."""

    def __init__(
        self, router: PartitionRouter, random: RandomSource, send: Callable[[ProducedBatch], None]
    ) -> None:
        self._router = router
        self._random = random
        self._send = send
        self._topics: dict[int, _TopicRequests] = {}  # by number
        self._refusal: RequestRefused | None = None
        router.watch_catalog(self._catalog_changed)

    async def admit(self, topic: Topic, deadline: Deadline) -> Topic:
        """Returns the topic once no request of an older slot map is left. Raises RequestRefused."""
        while (pending := self._topics.get(topic.number)) is not None and pending.has_older(topic):
            pending.changed.clear()
            try:
                async with asyncio.timeout_at(deadline.at):
                    await pending.changed.wait()
            except TimeoutError:
                raise growth_unfinished(topic) from None
            topic = self._router.catalog.topic(topic.number) or topic
        return topic

    def splitting(
        self, topic: Topic, batch: bytes | memoryview, key_hash: KeyHash
    ) -> Steps[list[PartitionShare]]:
        """Divides a batch among the partitions, in steps between which the caller may yield."""
        yield  # Large batches take turns before they are expanded.
        return (
            yield from split_by_partition(
                batch,
                partition_of=partitioner_of(topic, key_hash),
                partition_of_group=partitioner_of(topic),  # `key_hash` varies between requests.
                keyless_partition=self._random.randrange(0, topic.partitions),
                uncompressed_bytes_max=settings_of(topic).limits.batch_bytes_max,
            )
        )

    def split(self, request: KeyedRequest, shares: Sequence[PartitionShare] = ()) -> KeyedShares:
        """Splits the whole request, or else its stale records, unless the caller has `shares`
        from `splitting`. Raises RequestRefused."""
        topic = request.topic
        batch = request.batch
        stale = sorted(request.stale)
        try:
            if stale:
                records = records_of(bytes(batch))
                batch = batch_of([records[request_index] for request_index in stale])
            shares = shares or completed(self.splitting(topic, batch, request.key_hash))
        except Exception as error:
            raise refused_of(error) from error
        request.stale = []
        request.unanswered = request.unfinished = len(shares)
        batches = KeyedShares(
            ProducedBatch(
                topic=topic,
                partition=share.partition,
                partition_epoch=topic.partition_epoch,
                group_id=topic.group_ids[share.partition],
                batch=share.batch,
                size=len(share.batch),
                # The indexes of a second split count only the stale records, and are mapped back.
                answer=partial(
                    request.answered,
                    [stale[n] for n in share.request_indexes] if stale else share.request_indexes,
                ),
                finished=partial(self._share_finished, request),
                begun_at=request.begun_at,
                answer_by=request.answer_by,
                request_id=request.request_id,
                result_count=len(share.request_indexes),
            )
            for share in shares
        )
        batches.request = request
        return batches

    def track(self, shares: KeyedShares, answer_by: float) -> None:
        """Gives a request its place in the order, just before its shares are sent."""
        request = shares.request
        request.shares = shares
        request.answer_by = answer_by
        if (pending := self._topics.get(request.topic.number)) is None:
            pending = self._topics[request.topic.number] = _TopicRequests()
        pending.requests[request] = None
        pending.epochs[request.topic.partition_epoch] += 1

    def stop(self, why: RequestRefused) -> None:
        """Refuses the records that wait for a newer slot map, now and later."""
        self._refusal = why
        for number in list(self._topics):
            self._reroute(number)

    def _share_finished(self, request: KeyedRequest) -> None:
        request.unfinished -= 1
        if request.unfinished:
            return
        if request.unanswered or not request.stale:
            self._end(request)
        else:
            loop = asyncio.get_running_loop()
            why = growth_unfinished(request.topic)
            request.timer = loop.call_at(request.answer_by, self._give_up, request, why)
            self._topics[request.topic.number].suspended += 1
            # This runs inside a send queue, which must not be entered again.
            loop.call_soon(self._reroute, request.topic.number)

    def _catalog_changed(self) -> None:
        for number, pending in self._topics.items():
            if pending.suspended:
                asyncio.get_running_loop().call_soon(self._reroute, number)

    def _reroute(self, number: int) -> None:
        """Sends a topic's suspended requests again in order, or fails them if it is too late."""
        pending = self._topics.get(number)
        topic = self._router.catalog.topic(number)
        for request in list(pending.requests) if pending is not None else ():
            if topic is None or self._refusal is not None:
                if request.timer is not None:
                    self._give_up(request, self._refusal or topic_deleted())
            elif request.topic.partition_epoch < topic.partition_epoch:
                if request.timer is None:
                    return  # its shares are still under way, and it comes first
                self._send_again(request, topic)

    def _send_again(self, request: KeyedRequest, topic: Topic) -> None:
        pending = self._topics[topic.number]
        pending.epochs[request.topic.partition_epoch] -= 1
        pending.epochs[topic.partition_epoch] += 1
        pending.changed.set()
        request.topic = topic
        try:
            request.shares[:] = self.split(request)
        except RequestRefused as refused:  # The topic's limits may have been lowered.
            self._give_up(request, refused)
            return
        self._resume(request)
        for share in list(request.shares):
            self._send(share)

    def _resume(self, request: KeyedRequest) -> None:
        assert request.timer is not None, "the request does not wait for a slot map"
        request.timer.cancel()
        request.timer = None
        self._topics[request.topic.number].suspended -= 1

    def _give_up(self, request: KeyedRequest, why: RequestRefused) -> None:
        self._resume(request)
        request.outcomes.append((sorted(request.stale), wire.ProduceResponse(error=why.error)))
        self._end(request)

    def _end(self, request: KeyedRequest) -> None:
        """Answers the request, unless its caller has left."""
        number = request.topic.number
        pending = self._topics[number]
        del pending.requests[request]
        pending.epochs[request.topic.partition_epoch] -= 1
        pending.changed.set()
        if not pending.requests:
            del self._topics[number]
        elif pending.suspended:
            asyncio.get_running_loop().call_soon(self._reroute, number)
        request.shares = []  # They refer to the request, and would wait for the collector.
        if not request.unanswered:
            outcomes = sorted(request.outcomes, key=lambda outcome: outcome[1].partition)
            request_indexes, responses = zip(*outcomes, strict=True)
            request.answer(combined_answer(request_indexes, responses, request.request_id))
        request.finished()
