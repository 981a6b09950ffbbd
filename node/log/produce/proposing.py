"""Turns a produced batch into a Raft proposal, on the leader of its partition.

    check the disk ─► validate ─► stamp ─► apply the queues' length limits ─► add leases ─► propose

Any step may refuse or delay the batch. The send queue acts on the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto

from cluster.api import RaftRefused
from cluster.buffers import VIEW_BYTES_MIN, Buffers
from node.base.records.batches import divide
from node.base.records.sparse import has_only_tombstones
from node.base.rpc.errors import THROTTLE_RETRY_MS, ReadOnly, RequestRefused, refused_of
from node.base.work.steps import Steps, completed
from node.log.produce.batch import BatchParts, CheckState, PacedCheck, ProducedBatch
from node.log.produce.send_context import SendContext
from node.partition.append_parts import dedup_ranges
from node.partition.commands import Append
from node.store.metadata.partition_router import SMALL_PARTITION_SHARE
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.store.replica.instance_group import propose_parked
from node.store.replica.local import LocalReplica
from quorumq.v1 import errors_pb2 as pb

MEMORY_LIMIT = "memory_limit"  # the name in `Error.limit` of a `_memory_refusal`


class Delay(Enum):
    """Why a batch cannot be proposed yet."""

    BUSY = auto()  # The storage engine or a queue's leader has to catch up.
    VALIDATING = auto()
    RAFT_REFUSED = auto()  # The leadership has moved, or too much is uncommitted.
    PARKED = auto()  # The partition of a shared topic has to be loaded first.


# The future of the machine's reply, or the reason why nothing was proposed.
ProposalResult = asyncio.Future[object] | Delay | BatchParts | pb.Error


def propose_batch(
    node: SendContext, local: LocalReplica, batch: ProducedBatch, resume: Callable[[], None]
) -> ProposalResult:
    """Proposes the batch if possible. After Delay.VALIDATING, `resume` is called when the caller
    should try again. For a parked instance, `local` is the replica of its shared group."""
    is_parked = local.group_id != batch.group_id
    if is_parked and node.router.may_stop_parked(local, batch.topic.number):
        return Delay.PARKED
    try:
        _refuse_if_full(node, local, batch, is_parked=is_parked)
    except RequestRefused as refused:
        return Delay.PARKED if is_parked else refused.error
    if batch.leader_term and node.memory_gate.is_closed:
        return _memory_refusal(node).error
    if node.engine.pressure >= 1.0:
        return Delay.BUSY  # The budgets fill up meanwhile, which slows the producers.
    is_unchecked = batch.append is None and batch.paced_check is None
    if is_unchecked and not batch.check_at_once():
        batch.paced_check = PacedCheck()
        node.pace(_validate(batch, batch.paced_check, resume))
    check = batch.paced_check
    if check is not None:
        if check.state is not CheckState.DONE:
            check.state = CheckState.AWAITED
            return Delay.VALIDATING
        batch.paced_check = None
        if check.obstacle is not None:
            return check.obstacle
    return _propose_validated(node, local, batch)


def _refuse_if_full(
    node: SendContext, local: LocalReplica, batch: ProducedBatch, *, is_parked: bool
) -> None:
    """Raises RequestRefused. Only a refused batch is searched for tombstones."""
    reserve_share = 0.0 if is_parked else SMALL_PARTITION_SHARE  # Only loading tells its size.
    try:
        node.router.refuse_if_full(local, disk_full=node.disk.full, reserve_share=reserve_share)
    except RequestRefused:
        if not (settings_of(batch.topic).compaction and has_only_tombstones(batch.batch)):
            raise
        node.router.refuse_if_full(local, disk_full=node.disk.full, frees_space=True)


def _memory_refusal(node: SendContext) -> RequestRefused:
    """Returns the refusal of a leader at its memory limit. Senders treat it like a full disk."""
    text = "the partition's leader is at its memory_limit"
    limit = MEMORY_LIMIT, node.counters.memory_limit_bytes_now
    return RequestRefused("THROTTLED", text, retry_after_ms=THROTTLE_RETRY_MS, limit=limit)


def _validate(batch: ProducedBatch, check: PacedCheck, resume: Callable[[], None]) -> Steps[None]:
    try:
        index_ranges = yield from batch.check()
        if index_ranges:
            data = yield from divide(batch.batch, index_ranges)
            check.obstacle = BatchParts(index_ranges, data)
    except Exception as error:  # Bugs are logged by refused_of.
        check.obstacle = refused_of(error).error
    if check.state is CheckState.AWAITED:
        asyncio.get_running_loop().call_soon(resume)
    check.state = CheckState.DONE


def _propose_validated(
    node: SendContext, local: LocalReplica, batch: ProducedBatch
) -> ProposalResult:
    assert batch.append is not None
    if batch.attempt:
        batch.append = replace(batch.append)  # The log may still hold the earlier attempt.
    store = local.store
    term = store.leader_term
    append = batch.append
    append.stamp = store.stamp()
    append.partition_epoch = batch.partition_epoch
    if store.group_id != batch.group_id:
        return _propose_parked(node, local, batch.topic.number, append)
    try:
        if not node.gate(local, append):
            return Delay.BUSY
    except RequestRefused as refused:
        if not append.dedup_ids:
            return refused.error
        # A full queue still confirms duplicates, so each dedup id needs its own answer.
        index_ranges = list(dedup_ranges(append.dedup_ids))
        return BatchParts(index_ranges, completed(divide(batch.batch, index_ranges)))
    append.grants = store.granters.grants(append) if store.granters else ()
    is_large = len(append.batch) >= VIEW_BYTES_MIN
    encoded = codec.encode_append(append, omits_batch=is_large)
    data = Buffers(encoded, append.batch) if is_large else encoded
    try:
        return local.group.propose(data, append, expected_term=term)
    except ReadOnly as error:
        return refused_of(error).error
    except RaftRefused:
        return Delay.RAFT_REFUSED


def _propose_parked(
    node: SendContext, host: LocalReplica, topic_number: int, append: Append
) -> ProposalResult:
    """Proposes an append to the partition of a shared topic without loading that partition."""
    topic = node.router.catalog.topic(topic_number)
    if topic is not None and (command := node.parked.prepare(host, topic, append)):
        with suppress(RaftRefused):
            return propose_parked(host.raft, host.store, command)
    return Delay.PARKED
