"""Refuses the batches that would overfill a queue, and dead-letters them if the queue says so."""

from __future__ import annotations

from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.log.produce.overflow import records_in
from node.partition import commands
from node.store.replica.local import LocalReplica
from quorumq.v1 import queues_pb2 as pb


class OverflowGate:
    def __init__(self, dispatchers: DispatcherRegistry, dead_letters: DeadLetterRouter) -> None:
        self._dispatchers = dispatchers
        self._dead_letters = dead_letters

    def admit(self, local: LocalReplica, append: commands.Append) -> bool:
        """Implements AppendGate."""
        verdict = self._dispatchers.admit(local, append)
        if isinstance(verdict, bool):
            return verdict
        leader, overflow = verdict
        rules = leader.settings().rules
        assert rules is not None
        is_kept = rules.overflow == pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX and overflow.refused
        # The refusal aborts a transaction, none of whose records may appear anywhere.
        is_kept = is_kept and append.transaction is None
        is_kept = is_kept and not self._dead_letters.is_forwarded(append.origin)
        names = self._dead_letters.names_of(leader.queue.subscription_id) if is_kept else None
        if names is not None and rules.dead_letter_exchange is not None:
            self._dead_letters.submit(
                *names,
                records_in(append)[: overflow.refused],
                pb.DEATH_REASON_MAXLEN,
                exchange=rules.dead_letter_exchange,
                routing_key=rules.dead_letter_routing_key,
            )
        raise overflow.refusal()
