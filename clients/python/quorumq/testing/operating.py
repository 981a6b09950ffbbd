"""What operators see of the subscriptions of the broker in memory, and do to them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from quorumq import methods
from quorumq.testing.catalog import Answer
from quorumq.testing.refusing import one_of
from quorumq.testing.subscriptions import MemorySubscriptions
from quorumq.testing.tables import BrokerRefusal, MemoryClock
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2


class MemoryOperating:
    def __init__(self, clock: MemoryClock, subscriptions: MemorySubscriptions) -> None:
        self._clock = clock
        self._subscriptions = subscriptions
        self.answers = [
            Answer(methods.DESCRIBE_SUBSCRIPTION, self._describe),
            Answer(methods.SEEK, self._seek),
            Answer(methods.PURGE, self._purge),
            Answer(methods.CANCEL_RECORDS, self._cancel),
            Answer(methods.LIST_SESSIONS, self._list_sessions),
            Answer(methods.LIST_LEASES, self._list_leases),
        ]

    async def _describe(self, request: Any, _call: object) -> pb.DescribeSubscriptionResponse:
        subscription = self._subscriptions.find(request, request.name)
        partitions = [subscription.describe(at) for at in range(len(subscription.partitions))]
        return pb.DescribeSubscriptionResponse(
            subscription=subscription.info, partitions=partitions
        )

    async def _seek(self, request: pb.SeekRequest, _call: object) -> pb.SeekResponse:
        subscription = self._subscriptions.find(request)
        starts = {
            one.partition: one.start if one.HasField("start") else request.start
            for one in request.partitions
        } or dict.fromkeys(range(len(subscription.partitions)), request.start)
        for number, start in starts.items():
            position = one_of(subscription.partitions, number).find(start)
            skips = position > subscription.describe(number).ack_floor
            is_plain = start.WhichOneof("at") in ("earliest", "latest")
            if skips and not (is_plain or request.allow_data_loss):
                text = "allow_data_loss is needed, because this seek would skip records"
                raise BrokerRefusal("OPERATION_CONFLICT", text)
        response = pb.SeekResponse()
        for number, start in starts.items():
            position = one_of(subscription.partitions, number).find(start)
            subscription.move(number, position)
            response.positions.add(partition=number, position=position)
        return response

    async def _purge(self, request: pb.PurgeRequest, _call: object) -> pb.PurgeResponse:
        subscription = self._subscriptions.find(request)
        purged_records = sum(
            subscription.move(number, len(one_of(subscription.partitions, number).rows))
            for number in request.partitions or range(len(subscription.partitions))
        )
        return pb.PurgeResponse(purged_records=purged_records)

    async def _cancel(
        self, request: pb.CancelRecordsRequest, _call: object
    ) -> pb.CancelRecordsResponse:
        if request.waiting_dead_letters:
            message = "the broker in memory does not serve waiting_dead_letters"
            raise BrokerRefusal("FEATURE_NOT_ENABLED", message)
        subscription = self._subscriptions.find(request)
        response = pb.CancelRecordsResponse()
        for record in request.records:
            outcome = subscription.cancel(record.partition, record.offset)
            response.results.add(partition=record.partition, offset=record.offset, outcome=outcome)
        for dedup_id in request.dedup_ids:
            found = [at for at in subscription.partitions if dedup_id in at.dedup_ids]
            for partition in found:
                offset = partition.dedup_ids[dedup_id]
                response.results.add(
                    partition=partition.number,
                    offset=offset,
                    dedup_id=dedup_id,
                    outcome=subscription.cancel(partition.number, offset),
                )
            if not found:
                not_found = messaging_pb2.SETTLEMENT_OUTCOME_NOT_FOUND
                response.results.add(dedup_id=dedup_id, outcome=not_found)
        return response

    async def _list_sessions(
        self, request: pb.ListSessionsRequest, _call: object
    ) -> pb.ListSessionsResponse:
        subscription = self._subscriptions.find(request)
        return pb.ListSessionsResponse(
            sessions=[
                pb.SessionInfo(
                    session_id=session.session_id,
                    consumer_name=session.name,
                    node_id=1,
                    partitions=subscription.partitions_of(session),
                    leased_records=subscription.held_records(session),
                    silent_ms=int((self._clock.now() - session.heard_at) * 1000),
                    session_timeout_ms=int(session.timeout_s * 1000),
                )
                for session in subscription.sessions.values()
            ]
        )

    async def _list_leases(
        self, request: pb.ListLeasesRequest, _call: object
    ) -> pb.ListLeasesResponse:
        queue = self._subscriptions.queue(request)
        partitions: Sequence[int] = range(len(queue.partitions))
        if request.HasField("partition"):
            partitions = [one_of(partitions, request.partition)]
        leases = queue.leases(request.session_id)
        return pb.ListLeasesResponse(
            leases=[lease for lease in leases if lease.partition in partitions]
        )
