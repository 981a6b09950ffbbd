"""Implements the administrative operations that run on a partition's leader.

Each confirms the leadership first, so its answer includes everything acknowledged before the call.
"""

from __future__ import annotations

import heapq
from functools import partial

from cluster import features
from cluster.api import Cluster, Group
from node.base.background.timing import QUICK_RETRY_S, poll_until
from node.base.records.batches import cut
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.log.read.held_back import await_transactions, removal_blocked
from node.log.read.offsets import out_of_range
from node.log.redis_streams.index import shown_id
from node.partition.commands import Trim, Trimmed
from node.partition.coordinator.rows import transaction_id
from node.partition.machine import PartitionMachine
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.workers import worker_of
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import listed_transactions
from node.store.replica.store import PartitionStore
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import records_pb2

_EVER_MS = 2**63  # It follows every log time, so all producers count as idle by then.
_MOVE_WAIT_S = 2.0  # A deletion of records lets the dead letters that are on their way arrive.


class PartitionViews:
    """Registers the operations of one node with its router."""

    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._cluster = cluster
        self._router = router
        self.describe = router.offer("partition.describe", self._describe)
        self.record = router.offer("partition.record", self._record)
        self.producers = router.offer(
            "partition.producers",
            self._producers,
        )
        self.delete = router.offer(
            "partition.delete_records",
            self._delete,
            changes=True,
        )

    # --- describe --------------------------------------------------------------------------------

    async def _describe(
        self, local: LocalReplica, request: pb.DescribeTopicRequest
    ) -> pb.PartitionDescription:
        await local.group.read_index()
        group = local.raft
        store = local.store
        machine = local.store.machine
        oldest_id_ms = machine.dedup.oldest_log_time_ms
        has_remote = machine.local_offset > machine.first_offset
        return pb.PartitionDescription(
            partition=local.partition,
            leader=self._router.leader(local.group_id),
            replicas=self._replicas(group),
            earliest_offset=machine.first_offset,
            latest_offset=machine.visible_end,
            record_count=machine.count_records(),
            stored_bytes=store.stored_bytes(),
            remote_bytes=store.remote_bytes(),
            local_offset=machine.local_offset if has_remote else None,
            commit_index=group.commit_index,
            applied_index=group.applied_index,
            producer_count=machine.producers.count,
            dedup_count=machine.dedup.count,
            dedup_span_ms=0 if oldest_id_ms is None else store.stamp().log_time_ms - oldest_id_ms,
            last_append_time_ms=_last_append_time_ms(store),
            expires_at_ms=machine.entries.expiry.committed_ms or None,
            stable_offset=machine.stable_offset,
            open_transaction_count=len(machine.transactions.open),
            open_transactions=listed_transactions(local),
        )

    def _replicas(self, group: Group) -> list[pb.ReplicaInfo]:
        """Returns the replicas as the leader knows them, ordered by node id."""
        configuration = group.configuration
        voters = (*configuration.voters, *configuration.voters_outgoing)
        infos = []
        for replica_id in configuration.members():
            node_id = self._cluster.node_of(replica_id)
            if replica_id not in voters and self._router.catalog.member(node_id) is None:
                continue  # It only holds the place of a replica until there is a node for one.
            alive = self._cluster.is_replica_alive(group, replica_id)
            infos.append(
                pb.ReplicaInfo(
                    node_id=self._router.catalog.machine_of(node_id),
                    worker=worker_of(self._router.catalog, node_id),
                    replica_id=replica_id,
                    role=pb.REPLICA_ROLE_VOTER if replica_id in voters else pb.REPLICA_ROLE_LEARNER,
                    match_index=group.match_index(replica_id),
                    alive=alive,
                    in_sync=alive and group.is_in_sync(replica_id),
                )
            )
        return sorted(infos, key=lambda info: (info.node_id, info.replica_id))

    # --- one record ------------------------------------------------------------------------------

    async def _record(
        self, local: LocalReplica, request: pb.GetRecordRequest
    ) -> pb.GetRecordResponse:
        """Raises RequestRefused RECORD_NOT_FOUND, OFFSET_OUT_OF_RANGE, CorruptEntry, CorruptRow."""
        offset = request.offset
        machine = local.store.machine
        if offset >= machine.stable_offset:  # An applied record needs no check of leadership.
            await local.group.read_index()
        earliest = machine.first_offset
        latest = machine.visible_end
        if offset >= latest:
            raise out_of_range(local.partition, offset, earliest=earliest, latest=latest)
        refusal = partial(RequestRefused, earliest_offset=earliest, latest_offset=latest)
        is_compacted = machine.compacted.bits(offset, 1)
        if offset >= machine.stable_offset and not is_compacted:
            text = f"record {offset} waits for the transaction at offset {machine.stable_offset}"
            raise refusal("RECORD_NOT_FOUND", text)
        batches = local.store.read(offset, bytes_max=0)
        is_trimmed = offset < earliest or not batches or batches[0].row.base_offset > offset
        if is_trimmed or is_compacted or not machine.redrives.present(offset, 1):
            cause = "trimmed" if is_trimmed else "redriven or purged"
            if is_compacted:
                group = self._router.catalog.host_group(local.group.group_id)
                cause = _possible_causes(
                    machine, was_recovered=bool(group and group.recovered_at_ms)
                )
            raise refusal("RECORD_NOT_FOUND", f"record {offset} was {cause}")
        row = batches[0].row
        index_in_batch = offset - batches[0].row.base_offset
        single = cut(batches[0].batch, first=index_in_batch, last=index_in_batch)
        return pb.GetRecordResponse(
            partition=local.partition,
            offset=offset,
            append_time_ms=row.append_time_ms,
            entry_id=shown_id(local.store, row, offset),
            record=records_pb2.RecordBatch.FromString(single).records.records[0],
            leader_epoch=local.group.term,
        )

    async def _delete(
        self, local: LocalReplica, request: pb.DeleteRecordsRequest
    ) -> pb.DeleteRecordsResponse:
        """Deletes the records below the only offset in `request.before`."""
        store = local.store
        end = request.before[0].offset
        await local.group.read_index()  # A new leader may not have applied all records yet.
        if not await await_transactions(store, lambda: store.machine.stable_offset < end):
            raise removal_blocked(store.machine)
        if any(queue.dead_letters for queue in store.machine.queues):
            await self._router.offer_machine_version(local, features.DELETED_LETTERS)
        await poll_until(
            lambda: not _moves_letters(store.machine, end), QUICK_RETRY_S, Deadline(_MOVE_WAIT_S)
        )
        trim = Trim(store.stamp(), end, is_purge=True)
        trimmed = await propose(local, trim)
        assert isinstance(trimmed, Trimmed), f"{trimmed!r} to a Trim"
        response = pb.DeleteRecordsResponse(deleted_records=trimmed.records)
        response.earliest.add(partition=local.partition, offset=trimmed.first_offset)
        return response

    # --- producers -------------------------------------------------------------------------------

    async def _producers(
        self, local: LocalReplica, request: pb.ListProducersRequest
    ) -> pb.ListProducersResponse:
        """Returns a page of the producers whose id is above `page_token`."""
        await local.group.read_index()
        producers = local.store.machine.producers
        now_ms = local.store.stamp().log_time_ms
        after_id = int(request.page_token)
        ids = list[int]()
        for bucket in range(producers.bucket_count):
            ids += [
                candidate_id
                for candidate_id in producers.idle_in(bucket, _EVER_MS)
                if candidate_id > after_id
            ]
            await pause_if_due()
        # The next transaction can open before the last has ended here, so the oldest must win.
        transactions = reversed(local.store.machine.transactions.open.values())
        oldest_transactions = {opened.ref.producer_id: opened for opened in transactions}
        ids += [
            candidate_id
            for candidate_id in oldest_transactions
            if candidate_id > after_id and producers.get(candidate_id) is None
        ]
        page_ids = heapq.nsmallest(request.page_size, ids)
        response = pb.ListProducersResponse()
        if len(ids) > len(page_ids):
            response.next_page_token = str(page_ids[-1])
        for producer_id in page_ids:
            producer = producers.get(producer_id)
            transaction = oldest_transactions.get(producer_id)
            if producer is None and transaction is None:
                continue  # expired meanwhile
            info = response.producers.add(
                partition=local.partition, producer_id=producer_id, name=self._name(producer_id)
            )
            if transaction is not None:
                info.transaction_id = transaction_id(producer_id, transaction.ref.number)
                info.idle_ms = max(0, now_ms - transaction.opened_log_ms)
                if transaction.first_offset is not None:
                    info.transaction_first_offset = transaction.first_offset
            if producer is not None:
                info.epoch = producer.epoch
                info.idle_ms = max(0, now_ms - producer.log_time_ms)
                if producer.last_offset >= 0:
                    info.last_sequence = producer.next_sequence - 1
                    info.last_offset = producer.last_offset
        return response

    def _name(self, producer_id: int) -> str:
        named = self._router.catalog.producer_by_id(producer_id)
        return named.name if named is not None else ""


def _possible_causes(machine: PartitionMachine, *, was_recovered: bool) -> str:
    """Lists the possible causes of a record's removal, since the actual one is not stored."""
    causes = {
        "lost with a damaged disk": machine.has_erased and was_recovered,
        "aborted with its transaction": machine.transactions.removals,
        "removed by compaction": machine.has_erased,
        "removed by retention": machine.may_have_expired_singly,
        "deleted by a Redis client": machine.has_erased and machine.entries.writers,
    }
    return " or ".join(text for text, is_possible in causes.items() if is_possible)


def _last_append_time_ms(store: PartitionStore) -> int:
    """Returns 0 if there is no record."""
    last = store.machine.last_stored_before(store.machine.visible_end)
    return 0 if last is None else store.appended_at_ms(last) or 0


def _moves_letters(machine: PartitionMachine, end: int) -> bool:
    """Returns whether a record below `end` is being redriven, or sent as a dead letter."""
    return machine.redrives.needs(0, end) or any(
        row.base_offset < end
        for queue in machine.queues
        for _, row in queue.dead_letters.rows_from(queue.dead_letters.waiting_below)
    )
