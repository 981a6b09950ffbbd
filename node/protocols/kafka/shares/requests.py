"""Serves ShareFetch and ShareAcknowledge.

Acknowledgements and the fetch of one request run side by side, so they can share a log entry. The
response waits for both: `_start_settling`, then `_lease`, then `_finish_settling`.

A share group is a queue on each of its topics. Kafka's acquiring is *leasing* here, and its
acknowledging is *settling*. A `FetchSource` is a member's access to one partition of such a queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Any
from uuid import UUID

from node.api.auth.quotas import Traffic
from node.api.topics.shares import (
    Disposal,
    FetchLimits,
    FetchSource,
    Leased,
    OffsetSettlement,
    SentRecords,
)
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps
from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, invalid_request
from node.protocols.kafka.messages.shares import (
    ShareAcknowledgeRequest,
    ShareAcknowledgeResponse,
    ShareFetchRequest,
    ShareFetchResponse,
)
from node.protocols.kafka.names import topic_name, topic_uuid
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.shares.acquired import ROW_BYTES, AcquiredRecords, acquired_records
from node.protocols.kafka.shares.sessions import (
    CLOSING_EPOCH,
    OPENING_EPOCH,
    PartitionId,
    ShareSession,
    ShareSessions,
    named_partitions,
)
from node.protocols.kafka.topic_lookup import names_by_uuid

WAIT_S_MAX = 60.0
_REDIRECT_WAIT_S = 0.05  # A client asks this node again until it has new metadata.
_BATCH_OPTIMIZED = 0
_RECORD_LIMIT = 1
_ACQUIRE_MODES = (_BATCH_OPTIMIZED, _RECORD_LIMIT)
_NOTHING = AcquiredRecords(b"", [])
_UNKNOWN_TOPIC_ID = KafkaRefused(KafkaCode.UNKNOWN_TOPIC_ID, "no topic has this id")
_LED_ELSEWHERE = KafkaRefused(KafkaCode.NOT_LEADER_OR_FOLLOWER, "another broker leads it")
_CODES = {
    "LEASE_LOST": KafkaCode.INVALID_RECORD_STATE,
    # The member's next heartbeat creates the queue, so the client must keep trying.
    "SUBSCRIPTION_NOT_FOUND": KafkaCode.UNKNOWN_TOPIC_OR_PARTITION,
}
# Java's consumer fails on the usual codes of these in a fetch.
_FETCH_CODES = _CODES | dict.fromkeys(
    ("OUTCOME_UNKNOWN", "THROTTLED", "QUOTA"), KafkaCode.NOT_LEADER_OR_FOLLOWER
)

_FetchTopic = ShareFetchResponse.ShareFetchableTopicResponse
_AcknowledgeTopic = ShareAcknowledgeResponse.ShareAcknowledgeTopicResponse

Failure = KafkaRefused | RequestRefused

# By Kafka's acknowledge type.
_DISPOSALS = dict(
    enumerate((Disposal.SKIP, Disposal.ACCEPT, Disposal.RELEASE, Disposal.REJECT, Disposal.RENEW))
)
_RANGES_PER_STEP = 1_000


@dataclass(slots=True, eq=False)
class _Partition:
    """Collects the outcome of one request for a partition."""

    source: FetchSource | Failure = _UNKNOWN_TOPIC_ID
    batches: list[Any] = field(default_factory=list)  # of acknowledgements
    settling: asyncio.Future[RequestRefused | None] | None = None
    settle_failure: Failure | None = None
    fetch_failure: Failure | None = None
    acquired: AcquiredRecords = _NOTHING


_Partitions = dict[PartitionId, _Partition]


class KafkaShares(KafkaModule):
    """Leases and settles records for the members of share groups. A lock of Kafka is a lease
    here."""

    def __init__(self, server: ProtocolServer) -> None:
        super().__init__(server)
        self._sessions = ShareSessions(self._api.shares)

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(
            ShareFetchRequest, 1, 2, self._fetch, cancels_on_close=True, traffic=Traffic.CONSUME
        )
        yield KafkaRoute(ShareAcknowledgeRequest, 1, 2, self._acknowledge)

    def start_draining(self) -> None:
        self._sessions.start_draining()

    async def finish(self, timeout_s: float) -> None:
        await self._sessions.await_releases(timeout_s)

    async def _fetch(self, call: KafkaCall, request: Any) -> Any:
        epoch = request.share_session_epoch
        wait_s = min(request.max_wait_ms / 1000, WAIT_S_MAX)
        try:
            limits = _limits(request)
            if epoch == OPENING_EPOCH:
                session = await self._sessions.open(call, request)
            else:
                session = self._sessions.resume(call, request)
            self._sessions.update(session, request)
            wants_records = limits.records_max > 0 and epoch != CLOSING_EPOCH
            wanted = session.partitions if wants_records else {}
            partitions = await self._start_settling(call, session, request, wanted)
        except (KafkaRefused, RequestRefused) as failure:
            error = call.error(failure, _CODES)
            if error["error_code"] is KafkaCode.SHARE_SESSION_LIMIT_REACHED:
                await asyncio.sleep(min(wait_s, 1))  # Clients try again at once.
            return ShareFetchResponse(**error)
        if wants_records:
            # librdkafka accepts a response that exceeds the limit by only 512 bytes.
            certain_rows = sum(
                bool(partition.batches) or epoch == OPENING_EPOCH
                for partition in partitions.values()
            )
            limits = limits._replace(bytes_max=limits.bytes_max - ROW_BYTES * certain_rows)
            await self._lease(call, session, [partitions[key] for key in wanted], limits, wait_s)
        await self._finish_settling(call, request, partitions)
        rows = await call.rows(
            (topic_id, _fetch_row(call, number, partition))
            for (topic_id, number), partition in partitions.items()
            if partition.batches
            or partition.fetch_failure
            or partition.acquired.ranges
            or epoch == OPENING_EPOCH
        )
        return ShareFetchResponse(
            acquisition_lock_timeout_ms=_lock_ms(session, partitions),
            responses=_by_topic(_FetchTopic, rows),
        )

    async def _acknowledge(self, call: KafkaCall, request: Any) -> Any:
        try:
            session = self._sessions.resume(call, request)
            partitions = await self._start_settling(call, session, request, ())
        except (KafkaRefused, RequestRefused) as failure:
            return ShareAcknowledgeResponse(**call.error(failure, _CODES))
        await self._finish_settling(call, request, partitions)
        row = _AcknowledgeTopic.PartitionData
        rows = await call.rows(
            (topic_id, row(partition_index=number, **call.error(partition.settle_failure, _CODES)))
            for (topic_id, number), partition in partitions.items()
        )
        return ShareAcknowledgeResponse(
            acquisition_lock_timeout_ms=_lock_ms(session, partitions),
            responses=_by_topic(_AcknowledgeTopic, rows),
        )

    async def _start_settling(
        self, call: KafkaCall, session: ShareSession, request: Any, wanted: Iterable[PartitionId]
    ) -> _Partitions:
        """Finds the partitions that are wanted or named, and starts their settlements."""
        partitions = dict(await call.rows((key, _Partition()) for key in wanted))
        for key, batches in named_partitions(request):
            partitions.setdefault(key, _Partition()).batches += batches
            await pause_if_due()
        await self._find_sources(call, session, partitions)
        parse = partial(
            settlements_of,
            is_renewal=call.version >= 2 and request.is_renew_ack,
            may_renew=session.consumer.settings.share_renew_acknowledge_enable,
        )
        for partition in [one for one in partitions.values() if one.batches]:
            source = partition.source
            if not isinstance(source, FetchSource):
                partition.settle_failure = source
                continue
            try:
                settlements = await self._api.work.run(parse(partition.batches))
                partition.settling = await session.consumer.settle(source, settlements)
            except (KafkaRefused, RequestRefused) as failure:
                partition.settle_failure = failure.with_traceback(None)
            await pause_if_due()
        return partitions

    async def _find_sources(
        self, call: KafkaCall, session: ShareSession, partitions: _Partitions
    ) -> None:
        """Sets each partition's `source`, or why it has none. Requests name topics only by id."""
        by_id: dict[UUID, dict[int, _Partition]] = {}
        for (topic_id, number), partition in partitions.items():
            by_id.setdefault(topic_id, {})[number] = partition
        names = await self._topic_names(call, session, by_id)
        asked: dict[str, dict[int, _Partition]] = {}
        for topic_id, name in names.items():  # A deleted topic and its successor have one name.
            asked[name] = asked.get(name, {}) | by_id[topic_id]
        sources = await session.consumer.sources(asked, call.context)
        for topic_id, name in names.items():
            for number, partition in by_id[topic_id].items():
                source = sources[name][number]
                if isinstance(source, FetchSource):
                    is_deleted = topic_uuid(source.topic.topic_id) != topic_id
                else:
                    is_deleted = source.reason == "TOPIC_NOT_FOUND"
                partition.source = _UNKNOWN_TOPIC_ID if is_deleted else source

    async def _topic_names(
        self, call: KafkaCall, session: ShareSession, topic_ids: Iterable[UUID]
    ) -> dict[UUID, str]:
        """Returns the full names of those topics that the session can find or has found before."""
        names = session.topic_names
        if missing := [uuid for uuid in topic_ids if uuid not in names]:
            # The group's topics include those that a cluster with many topics does not list.
            topics = session.consumer.group_topics()
            known = dict(
                await call.rows((topic_uuid(topic.topic_id), topic.name) for topic in topics)
            )
            if not all(uuid in known for uuid in missing):
                visible = await names_by_uuid(self._topology, call)
                known |= {uuid: topic_name(visible[uuid]) for uuid in missing if uuid in visible}
            in_use = {topic_id for topic_id, _ in session.partitions}.union(topic_ids)
            names = {uuid: name for uuid, name in (names | known).items() if uuid in in_use}
            session.topic_names = names
        return {uuid: names[uuid] for uuid in topic_ids if uuid in names}

    async def _lease(
        self,
        call: KafkaCall,
        session: ShareSession,
        partitions: list[_Partition],
        limits: FetchLimits,
        wait_s: float,
    ) -> None:
        """Leases records, and stores them or a failure in each partition. It waits even if every
        partition has failed, since clients would ask again at once."""
        served: dict[FetchSource, _Partition] = {}
        for partition in partitions:
            if not isinstance(partition.source, FetchSource):
                partition.fetch_failure = partition.source
            elif self._belongs_elsewhere(call, session, partition.source):
                partition.fetch_failure = _LED_ELSEWHERE
                wait_s = min(wait_s, _REDIRECT_WAIT_S)
            else:
                served[partition.source] = partition
            await pause_if_due()

        async def send(leased: Leased) -> SentRecords:
            records = 0
            size = 0
            for source, deliveries in leased.items():
                # The first record is sent whatever its size, so that the member advances.
                steps = acquired_records(
                    deliveries, limits.bytes_max - size, records_min=0 if records else 1
                )
                acquired = await self._api.work.run(steps)
                served[source].acquired = acquired
                records += acquired.records
                size += acquired.size_bytes
            ends = {source: served[source].acquired.end for source in leased}
            return SentRecords(ends, records, size)

        refusal = None
        try:
            await session.consumer.fetch(list(served), limits, wait_s, send, call.context)
        except RequestRefused as refused:
            refusal = refused.with_traceback(None)
        for source, partition in served.items():
            if not partition.acquired.ranges:
                partition.fetch_failure = refusal or source.error
                source.error = None

    def _belongs_elsewhere(
        self, call: KafkaCall, session: ShareSession, source: FetchSource
    ) -> bool:
        """Returns whether to redirect the member to the leader. Any node can serve a partition, but
        Java's consumer moves only when refused. It is not refused while it holds records here."""
        leader = session.consumer.leader_of(source)
        if source.held or leader in (0, self._config.node_id):
            return False
        return leader in call.brokers.live()

    async def _finish_settling(
        self, call: KafkaCall, request: Any, partitions: _Partitions
    ) -> None:
        for partition in partitions.values():
            if partition.settling is not None:
                partition.settle_failure = await partition.settling
        if request.share_session_epoch == CLOSING_EPOCH:
            await self._sessions.close(call, request)


def _limits(request: Any) -> FetchLimits:
    amounts = request.max_records, request.max_bytes, request.min_bytes, request.max_wait_ms
    if request.is_renew_ack and any(amounts):
        raise invalid_request("a fetch that renews locks must not ask for records, bytes or a wait")
    mode = request.share_acquire_mode or _BATCH_OPTIMIZED
    if mode not in _ACQUIRE_MODES:
        raise invalid_request(f"{mode} is no acquire mode")
    return FetchLimits(request.max_records, request.max_bytes, mode == _BATCH_OPTIMIZED)


def _lock_ms(session: ShareSession, partitions: _Partitions) -> int:
    """A response has one lock time, although policies can give each topic its own."""
    times = [
        partition.source.lease_ms
        for partition in partitions.values()
        if type(partition.source) is FetchSource
    ]
    return min(times) if times else session.consumer.settings.share_record_lock_duration_ms


def _fetch_row(call: KafkaCall, number: int, partition: _Partition) -> Any:
    row = _FetchTopic.PartitionData
    fetch_error = call.error(partition.fetch_failure, _FETCH_CODES)
    settle_error = call.error(partition.settle_failure, _CODES)
    return row(
        partition_index=number,
        **fetch_error,
        acknowledge_error_code=settle_error["error_code"],
        acknowledge_error_message=settle_error["error_message"],
        records=partition.acquired.batches,
        acquired_records=[
            row.AcquiredRecords(first_offset=first, last_offset=last, delivery_count=count)
            for first, last, count in partition.acquired.ranges
        ],
    )


def _by_topic(kind: Any, rows: Iterable[tuple[UUID, Any]]) -> list[Any]:
    topics: dict[UUID, list[Any]] = {}
    for topic_id, row in rows:
        topics.setdefault(topic_id, []).append(row)
    return [kind(topic_id=topic_id, partitions=some) for topic_id, some in topics.items()]


def settlements_of(
    batches: Iterable[Any], *, is_renewal: bool, may_renew: bool
) -> Steps[list[OffsetSettlement]]:
    """Returns the ranges of offsets that have one type. Raises KafkaRefused."""
    settlements: list[OffsetSettlement] = []
    offset = 0
    for batch in batches:
        types = batch.acknowledge_types
        count = batch.last_offset - batch.first_offset + 1
        if batch.first_offset < offset or count < 1:
            raise invalid_request("the acknowledged offsets must ascend")
        if len(types) not in (1, count):
            raise invalid_request("a batch needs one acknowledge type, or one for each offset")
        offset = batch.first_offset
        for kind, same in groupby(types):
            if (disposal := _DISPOSALS.get(kind)) is None:
                raise invalid_request(f"{kind} is no acknowledge type")
            if disposal is Disposal.RENEW and not is_renewal:
                raise invalid_request("a request that renews locks must set IsRenewAck")
            if disposal is Disposal.RENEW and not may_renew:
                text = "the group's share.renew.acknowledge.enable is false"
                raise KafkaRefused(KafkaCode.INVALID_RECORD_STATE, text)
            end = offset + (count if len(types) == 1 else len(list(same)))
            settlements.append(OffsetSettlement(offset, end - 1, disposal))
            offset = end
            if len(settlements) % _RANGES_PER_STEP == 0:
                yield
    return settlements
