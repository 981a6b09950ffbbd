"""Admits batches for a partition that the client chose, from producers that fence themselves.

These are Kafka's idempotent producers, which raise their own epoch to invalidate their earlier
batches. The token is what such a client knows as its producer id.
"""

from __future__ import annotations

import asyncio
import hmac
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from cluster import features
from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import PRODUCE, denied
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.options import AuthMode
from node.api.auth.permissions import ANONYMOUS
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.base.counters import NodeCounters
from node.base.records.ingest import BatchLimits, Ingested
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.log.produce.service import ProduceService
from node.partition.commands import SequenceRules, TransactionRef
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.kafka_configs import KafkaLimits
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.v1 import wire_pb2 as wire

# A token has 63 bits: a MAC, and then the producer id.
_ID_BITS = 36
_MAC_BITS = 27
_PROPOSAL_FAILURES = (RaftRefused, ProposalLost, ProposalOutcomeUnknown)


class AppendTarget(NamedTuple):
    """Describes a partition to which the caller may produce."""

    topic: str
    topic_id: str
    partition: int
    limits: BatchLimits
    first_offset: int  # This is what the replica on this node knows, or -1.
    uses_append_time: bool
    kafka_limits: KafkaLimits | None
    takes_ingested: bool  # whether `append` accepts a batch that the caller has validated


class SelfFencedSequence(NamedTuple):
    """Identifies a batch under `SequenceRules.SELF_FENCING`. Epochs start at 0."""

    token: int
    epoch: int
    base_sequence: int
    resumes: bool = False  # See `SequenceRules.RESUMING`.
    # The coordinator must just have issued this to the caller. `token` is then its producer id.
    transaction: TransactionRef | None = None


@dataclass(eq=False, repr=False, kw_only=True)
class LogWritingApi:
    """Issues producer tokens, and queues batches in the order of the calls.

    These producers choose their own epochs, so the epoch cannot prove ownership as it does for
    other unnamed producers. Instead, the token carries a MAC of the id and the principal.
    """

    service: ProduceService
    producer_ids: ProducerIds
    router: PartitionRouter
    admission: Admission
    usage: NamespaceUsage
    counters: NodeCounters

    async def open_producer(self, context: RequestContext) -> int:
        """Returns a token that works for every topic to which the caller may produce."""
        with AS_REFUSALS, await self.admission.admit("OpenProducer", context):
            timeout_ms = max(1, int(Deadline.of(context).left_s() * 1000))
            producer_id = await self.producer_ids.next(timeout_ms=timeout_ms)
            if producer_id >> _ID_BITS:
                raise RequestRefused("QUOTA", "the cluster has used up its producer ids")
            self.counters.producers_opened += 1
            return _token(self.admission.catalog.cluster_id, producer_id, context.principal.name)

    def count_received(self, size: int, context: RequestContext) -> None:
        """Charges the caller's quota for a batch, valid or not. Waiting is the adapter's job."""
        if context.authorizer is not None:
            self.admission.quotas.charge(context.principal, Traffic.PRODUCE, size)

    async def target(self, topic: str, partition: int, context: RequestContext) -> AppendTarget:
        """Checks the caller's right and finds the limits, before a batch is decoded."""
        with AS_REFUSALS, await self.admission.admit("Produce", context) as ticket:
            request = wire.ProduceRequest(topic=topic)
            await self.admission.authorize(ticket, request, PRODUCE)
            deadline = Deadline.of(context)
            found = await self.router.topic(request.topic, None, deadline)
            found = await self.router.with_partition(found, partition, deadline)
            local = self.router.local(self.router.group_id(found, partition))
            first_offset = -1 if local is None else local.store.machine.first_offset
            settings = settings_of(found)
            return AppendTarget(
                found.name,
                found.topic_id,
                partition,
                settings.limits,
                first_offset,
                settings.uses_append_time,
                settings.kafka_limits,
                local is not None and await self._takes_ingested(local, deadline),
            )

    async def _takes_ingested(self, local: LocalReplica, deadline: Deadline) -> bool:
        """Only the leader does, because another node would have to validate the batch again."""
        version = features.SERVED_VERSION_MIN
        if not local.store.leader_term:
            return False
        is_dedicated = local.group is local.raft
        if is_dedicated and local.store.machine.machine_version < version:
            # Maintenance would raise a new partition only after its first batches.
            with suppress(RequestRefused, TimeoutError, *_PROPOSAL_FAILURES):
                async with asyncio.timeout_at(deadline.at):
                    await self.router.ensure_machine_version(local, version)
        return local.store.machine.machine_version >= version

    async def append(
        self,
        target: AppendTarget,
        batch: bytes | Ingested,
        sequence: SelfFencedSequence | None,
        context: RequestContext,
    ) -> asyncio.Future[wire.ProduceResponse]:
        """Returns once the batch is queued. The future is done when it is durable or failed.

        A batch that the caller has validated may have only headers for which `is_inert_name` holds.
        """
        data, ingested = (batch, None) if isinstance(batch, bytes) else (batch[0].batch, batch)
        with AS_REFUSALS, await self.admission.admit("Produce", context) as ticket:
            request = wire.ProduceRequest(
                topic=target.topic, topic_id=target.topic_id, partition=target.partition
            )
            received = ReceivedProduce(request, data, ingested=ingested)
            if context.authorizer is not None:
                await self.admission.authorize(ticket, request, PRODUCE)
                if ingested is None:
                    await self.admission.authorize_replies(ticket, target.topic, data)
            transaction = None if sequence is None else sequence.transaction
            if sequence is not None:
                if transaction is None:
                    await self.admission.authorize(ticket, sequence, self._owner_rule)
                    self._check_token(sequence, context)
                _identify(request.producer, sequence)
            self.usage.check(target.topic)
            return await self.service.enqueue(
                received, Deadline.of(context), context.restricted_user, transaction=transaction
            )

    def _check_token(self, sequence: SelfFencedSequence, context: RequestContext) -> None:
        if not self._is_owned(sequence.token, context):
            raise RequestRefused("PRODUCER_EXPIRED", "the producer id was not issued to the caller")

    def _owner_rule(self, sequence: SelfFencedSequence, context: RequestContext) -> tuple[()]:
        if not self._is_owned(sequence.token, context):
            raise denied(f"producer {sequence.token} was not opened by the caller")
        return ()

    def _is_owned(self, token: int, context: RequestContext) -> bool:
        catalog = self.admission.catalog
        producer_id = token % (1 << _ID_BITS)
        if catalog.producer_by_id(producer_id) is not None:
            return False  # Even a guessed MAC must not fence a named producer.
        issuer = _issuer(catalog, producer_id)
        if token == _token(issuer, producer_id, context.principal.name):
            return True
        # A producer that was opened before authentication was enabled continues until required.
        accepts_unowned = self.admission.mode is not AuthMode.REQUIRED
        return accepts_unowned and token == _token(issuer, producer_id, ANONYMOUS.name)


def _issuer(catalog: TopicCatalog, producer_id: int) -> str:
    """Returns the id of the cluster that has issued a producer id, possibly a mirror's source."""
    for row in catalog.mirrors.values():
        if row.first_producer_id <= producer_id < row.end_producer_id:
            return row.peer_cluster_id
    return catalog.cluster_id


def _token(cluster_id: str, producer_id: int, principal: str) -> int:
    # Clients only ever see a hash of the cluster id, so it can serve as the key.
    text = f"producer token {producer_id} {principal}"
    mac = hmac.digest(cluster_id.encode(), text.encode(), "sha256")
    short_mac = int.from_bytes(mac[:4]) >> (32 - _MAC_BITS)
    return (short_mac << _ID_BITS) | producer_id


def _identify(producer: wire.ProducerIdentity, sequence: SelfFencedSequence) -> None:
    producer.producer_id = sequence.token % (1 << _ID_BITS)
    producer.epoch = sequence.epoch + 1
    producer.base_sequence = sequence.base_sequence
    rules = SequenceRules.RESUMING if sequence.resumes else SequenceRules.SELF_FENCING
    producer.sequence_rules = rules
