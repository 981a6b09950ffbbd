"""Serves OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete.

Requests use Kafka's topic names, whereas a `PartitionName` is the broker's full topic name with an
index. A `MemberClaim` is the member and generation that the coordinator checks. `call.rows` and
`call.pace` let other tasks run during a long request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from kafka.protocol.consumer.group import (
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
)
from kafka.protocol.producer.transaction import TxnOffsetCommitRequest, TxnOffsetCommitResponse

from node.api.topics.groups import (
    CommittedOffset,
    Enlist,
    Failure,
    GroupError,
    GroupRefused,
    MemberClaim,
    PartitionName,
)
from node.api.transactions.fenced import TransactionRef
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.group_errors import FAILURES, group_code
from node.protocols.kafka.names import kafka_name, topic_name
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.transactions import producer_of, transaction_code

_NO_TOPIC = "invalid/"  # No topic has this name, so the broker treats it as unknown.
_NO_OFFSET = CommittedOffset()
_BATCH_PARTITIONS = 5_000
# From this version on, TxnOffsetCommit needs no AddOffsetsToTxn (KIP-890).
_FIRST_BEGINNING_VERSION = 5
_FIRST_BATCHED_VERSION = 8  # of OffsetFetch
_FIRST_EPOCH_VERSION = 9  # of OffsetCommit and OffsetFetch
_FIRST_STABLE_VERSION = 7  # of OffsetFetch, which can then report UNSTABLE_OFFSET_COMMIT
_RETRIABLE = (
    KafkaCode.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaCode.COORDINATOR_NOT_AVAILABLE,
    KafkaCode.NOT_COORDINATOR,
)


_Failures = Mapping[PartitionName, Failure | KafkaRefused]


class KafkaGroupOffsets(KafkaModule):
    """Translates the requests on committed offsets."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(OffsetCommitRequest, 2, 9, self._commit)
        yield KafkaRoute(TxnOffsetCommitRequest, 0, 5, self._commit_in_transaction)
        yield KafkaRoute(OffsetFetchRequest, 1, 9, self._fetch)
        yield KafkaRoute(OffsetDeleteRequest, 0, 0, self._delete)

    async def _commit(self, call: KafkaCall, request: Any) -> Any:
        generation = request.generation_id_or_member_epoch
        claim = MemberClaim(request.member_id, request.group_instance_id, generation)
        failures = await self._write(call, request, claim)
        if call.version < _FIRST_EPOCH_VERSION:
            failures = _as_generations(failures)
        return await _response(OffsetCommitResponse, call, request, failures)

    async def _commit_in_transaction(self, call: KafkaCall, request: Any) -> Any:
        async def enlist(names: Sequence[PartitionName]) -> TransactionRef:
            may_begin = call.version >= _FIRST_BEGINNING_VERSION
            join = partial(self._transactions.join, request.transactional_id, producer_of(request))
            try:
                return await join(names, call.context, may_begin=may_begin, are_inputs=True)
            except RequestRefused as refused:
                code = transaction_code(refused, knows_fenced=False)
                raise KafkaRefused(code, refused.error.message) from refused

        claim = MemberClaim(request.member_id, request.group_instance_id, request.generation_id)
        failures = _as_generations(await self._write(call, request, claim, enlist))
        return await _response(TxnOffsetCommitResponse, call, request, failures)

    async def _write(
        self, call: KafkaCall, request: Any, claim: MemberClaim, enlist: Enlist | None = None
    ) -> _Failures:
        """Commits the offsets, and returns why partitions have failed. In a transaction, `enlist`
        adds their partitions to it."""
        group = request.group_id
        offsets = await _offsets_of(call, request)
        failures: dict[PartitionName, Failure] = {}
        try:
            for names in _batches(list(offsets)):
                part = {name: offsets[name] for name in names}
                failures |= await self._groups.commit(group, claim, part, call.context, enlist)
                await pause_if_due()
        except (*FAILURES, KafkaRefused) as why:
            return dict.fromkeys(offsets, why)
        return failures

    async def _read(
        self, call: KafkaCall, request: Any, names: Sequence[PartitionName]
    ) -> tuple[dict[PartitionName, CommittedOffset], dict[PartitionName, Failure]]:
        group = request.group_id
        claim = None
        if call.version >= _FIRST_EPOCH_VERSION:
            claim = MemberClaim(request.member_id or "", None, request.member_epoch)
        if request.topics is None:
            return await self._groups.fetch_offsets(group, None, call.context, claim)
        offsets = dict[PartitionName, CommittedOffset]()
        failures = dict[PartitionName, Failure]()
        for part in _batches(names):
            found, failed = await self._groups.fetch_offsets(group, part, call.context, claim)
            offsets |= found
            failures |= failed
            await pause_if_due()
        return offsets, failures

    async def _delete(self, call: KafkaCall, request: Any) -> Any:
        names = await call.rows(
            (_full_name(topic.name), partition.partition_index)
            for topic in request.topics
            for partition in topic.partitions
        )
        try:
            failures = await self._groups.delete_offsets(
                request.group_id, list(dict.fromkeys(names)), call.context
            )
        except FAILURES as why:
            return OffsetDeleteResponse(error_code=group_code(call, why), topics=[])
        return await _response(OffsetDeleteResponse, call, request, failures)

    async def _fetch(self, call: KafkaCall, request: Any) -> Any:
        if call.version < _FIRST_BATCHED_VERSION:
            topic_class = OffsetFetchResponse.OffsetFetchResponseTopic
            classes = topic_class, topic_class.OffsetFetchResponsePartition
            code, topics = await self._fetch_group(call, request, request.require_stable, classes)
            return OffsetFetchResponse(error_code=code, topics=topics)
        group_class = OffsetFetchResponse.OffsetFetchResponseGroup
        groups = []
        topic_class = group_class.OffsetFetchResponseTopics
        classes = topic_class, topic_class.OffsetFetchResponsePartitions
        # A group that is named twice is answered once, since each answer can be large.
        for asked in {one.group_id: one for one in request.groups}.values():
            code, topics = await self._fetch_group(call, asked, request.require_stable, classes)
            groups.append(group_class(group_id=asked.group_id, topics=topics, error_code=code))
            await pause_if_due()
        return OffsetFetchResponse(groups=groups)

    async def _fetch_group(
        self, call: KafkaCall, request: Any, requires_stable: bool, classes: tuple[Any, Any]
    ) -> tuple[KafkaCode, list[Any]]:
        """Returns one group's error code and topics, built with the version's `classes`."""
        topic_class, partition_class = classes
        asked = await call.merged((t.name, t.partition_indexes) for t in request.topics or ())
        names = await call.rows((_full_name(name), n) for name in asked for n in asked[name])
        code = KafkaCode.NONE
        try:
            offsets, failures = await self._read(call, request, names)
            codes = dict(await call.rows((n, group_code(call, why)) for n, why in failures.items()))
            _hide_unstable(offsets, codes, requires_stable=requires_stable)
        except FAILURES as why:
            code = group_code(call, why)
            offsets = {}
            codes = dict.fromkeys(names, _partition_code(code, call.version))
        if request.topics is None:  # This asks for every partition that has an offset.
            for full_name, partition in offsets:
                if (name := kafka_name(full_name)) is not None:
                    asked.setdefault(name, {})[partition] = None

        def result(name: PartitionName) -> Any:
            committed = offsets.get(name, _NO_OFFSET)
            _, index = name
            return partition_class(
                partition_index=index,
                committed_offset=committed.offset,
                committed_leader_epoch=committed.leader_epoch,
                metadata=committed.metadata,
                error_code=codes.get(name, KafkaCode.NONE),
            )

        topics = []
        for name, numbers in asked.items():
            partitions = await call.rows(result((_full_name(name), n)) for n in numbers)
            topics.append(topic_class(name=name, partitions=partitions))
        return code, topics


def _hide_unstable(
    offsets: dict[PartitionName, CommittedOffset],
    codes: dict[PartitionName, KafkaCode],
    *,
    requires_stable: bool,
) -> None:
    """Edits the results of the partitions that have a commit pending in an open transaction."""
    unstable = [name for name, offset in offsets.items() if not offset.is_stable]
    for name in unstable:
        if requires_stable:
            offsets[name] = _NO_OFFSET
            codes[name] = KafkaCode.UNSTABLE_OFFSET_COMMIT
        elif offsets[name].offset < 0:  # The pending commit is the partition's first.
            del offsets[name]


def _as_generations(failures: _Failures) -> _Failures:
    """Replaces STALE_MEMBER_EPOCH, which only OffsetCommit 9 and later can report."""
    replaced = dict(failures)
    illegal = GroupRefused(GroupError.ILLEGAL_GENERATION)
    for name, why in failures.items():
        if isinstance(why, GroupRefused) and why.error is GroupError.STALE_MEMBER_EPOCH:
            replaced[name] = illegal
    return replaced


def _batches(names: Sequence[PartitionName]) -> Iterable[Sequence[PartitionName]]:
    """Divides a request, because the coordinator checks the partitions of a call all at once. An
    empty request gives one empty batch, so that the group is still checked."""
    return (
        names[at : at + _BATCH_PARTITIONS] for at in range(0, len(names) or 1, _BATCH_PARTITIONS)
    )


def _partition_code(code: KafkaCode, version: int) -> KafkaCode:
    """Returns the code for each partition of an OffsetFetch that failed as a whole.

    Kafka lists no partitions then. aiokafka takes that for missing offsets and resets its position,
    and librdkafka never asks again, so that its consumer stalls. Clients that handle the group's
    code ignore the partitions.
    """
    if code not in _RETRIABLE:
        return code
    if version >= _FIRST_STABLE_VERSION:
        # librdkafka finds the coordinator because of the group's code, and retries because of this.
        return KafkaCode.UNSTABLE_OFFSET_COMMIT
    # aiokafka does not retry COORDINATOR_NOT_AVAILABLE here.
    return KafkaCode.NOT_COORDINATOR if code is KafkaCode.COORDINATOR_NOT_AVAILABLE else code


async def _offsets_of(call: KafkaCall, request: Any) -> dict[PartitionName, CommittedOffset]:
    def pairs() -> Iterator[tuple[PartitionName, CommittedOffset]]:
        for topic in request.topics:
            for partition in topic.partitions:
                metadata = partition.committed_metadata or ""
                epoch = partition.committed_leader_epoch
                offset = CommittedOffset(partition.committed_offset, metadata, leader_epoch=epoch)
                yield (_full_name(topic.name), partition.partition_index), offset

    return dict(await call.rows(pairs()))


def _full_name(name: str) -> str:
    try:
        return topic_name(name)
    except RequestRefused:
        return _NO_TOPIC


async def _response(kind: Any, call: KafkaCall, request: Any, failures: _Failures) -> Any:
    """Returns a response of this class with an error code for each partition of the request."""
    topic_entry = getattr(kind, f"{kind.__name__}Topic")
    partition_entry = getattr(topic_entry, f"{kind.__name__}Partition")
    results = []
    for topic in request.topics:
        name = _full_name(topic.name)
        indexes = (partition.partition_index for partition in topic.partitions)
        partitions = await call.rows(
            partition_entry(partition_index=n, error_code=group_code(call, failures.get((name, n))))
            for n in indexes
        )
        results.append(topic_entry(name=topic.name, partitions=partitions))
    return kind(topics=results)
