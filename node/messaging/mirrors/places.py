"""Asks how far the other partitions of a standby have copied their source.

Partitions are copied independently, but a dead letter or a transaction makes an entry depend on a
*place*, an index in the log of another partition.
"""

from __future__ import annotations

from node.base.rpc.call import Deadline
from node.messaging.mirrors.context import MirrorContext, until
from node.partition.commands import LogPlace, TransactionRef
from node.partition.mirrors.promotion import has_decision
from node.store.metadata.mirrors.model import StoredMirror
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.v1 import mirror_feed_pb2 as pb

_WAIT_S = 2.0
_ASK_TIMEOUT_S = 5.0


class CopiedPlaces:
    """Tells whether a copied partition has reached an entry or a transaction of its source. Its
    methods raise RequestRefused."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._router = context.router
        self._query = context.router.offer("mirror.place", self._answer)

    async def has_entry(self, group_id: int, index: int) -> bool:
        """Returns whether the partition has applied an entry of its source, after a short wait."""
        if not index:
            return True
        local = self._router.local(group_id)
        if local is not None and local.store.machine.mirror.source_index >= index:
            return True
        query = pb.PlaceQuery(index=index)
        answer = await self._router.ask(group_id, self._query, query, Deadline(_ASK_TIMEOUT_S))
        return answer.index >= index

    async def has_transaction(
        self, row: StoredMirror, place: LogPlace, ref: TransactionRef
    ) -> bool:
        """Returns whether a participant has its part of a transaction, or is not mirrored."""
        topic = self._context.catalog.copied_topic(row.number, place.topic_id)
        if topic is None:
            return True
        if place.partition >= topic.partitions:
            return False
        query = pb.PlaceQuery()
        query.transaction.ParseFromString(codec.encode_transaction(ref))
        group_id = topic.group_ids[place.partition]
        deadline = Deadline(_ASK_TIMEOUT_S)
        return (await self._router.ask(group_id, self._query, query, deadline)).has_transaction

    async def _answer(self, local: LocalReplica, query: pb.PlaceQuery) -> pb.PlaceAnswer:
        store = local.store
        if not query.HasField("transaction"):
            await until(
                store.apply_listeners,
                lambda: store.machine.mirror.source_index >= query.index or not store.leader_term,
                _WAIT_S,
            )
            return pb.PlaceAnswer(index=store.machine.mirror.source_index)
        await local.group.read_index()
        ref = codec.decode_transaction(query.transaction.SerializeToString())
        return pb.PlaceAnswer(has_transaction=has_decision(store.machine, ref))
