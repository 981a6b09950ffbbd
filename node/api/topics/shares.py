"""Admits the fetches of Kafka share groups, which consume the queues named after the group.

A source (`FetchSource`) is one partition of such a queue. `QueueFetcher` leases its records, and
this module adds the rights, the quota and the group's settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import CONSUME, own_session
from node.api.access.ticket import Ticket
from node.api.admin.connections.activity import ClientActivity
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.delivery.kafka_groups.configs import GroupSettings, group_settings
from node.delivery.queue.session.fetcher import FetchLimits, FetchSource, Leased, QueueFetcher
from node.delivery.queue.session.held_ranges import Disposal, OffsetSettlement
from node.delivery.queue.session.pull import sessions_of
from node.delivery.service import ConsumeService
from node.log.redis_streams.renaming import renaming_of
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.partition_router import no_partition
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import escape
from quorumq.v1 import messaging_pb2 as pb

__all__ = [
    "Disposal",
    "FetchLimits",
    "FetchSource",
    "Leased",
    "OffsetSettlement",
    "SentRecords",
    "ShareApi",
    "ShareConsumer",
    "Sources",
]

_CATCH_UP_S = 1.0

Sources = dict[int, FetchSource | RequestRefused]  # by partition


class SentRecords(NamedTuple):
    """Describes a response, which has the leased records of each source below its end offset."""

    ends: Mapping[FetchSource, int]
    records: int
    size_bytes: int


class ShareApi:
    def __init__(self, service: ConsumeService, admission: Admission) -> None:
        self._service = service
        self._admission = admission

    async def open(
        self, group: str, member_id: str, client_id: str, context: RequestContext
    ) -> ShareConsumer:
        """Returns the member's consumer for one connection. Raises RequestRefused."""
        # `own_session` rewrites this request's session id, so that only the caller can use it.
        request = pb.PullRequest(session_id=member_id)
        with AS_REFUSALS, await self._admission.admit("ShareFetch", context) as ticket:
            await self._admission.authorize(ticket, request, own_session)
            fetcher = self._service.fetcher(request.session_id, client_id)
        return ShareConsumer(
            self._service, self._admission, fetcher, group, member_id, context.client
        )


@dataclass(eq=False, repr=False)
class ShareConsumer:
    """One member's fetches on one connection. Each request needs `consume` on the group's queues.

    Membership is not checked with the coordinator, because leases alone keep consumers apart.
    """

    _service: ConsumeService
    _admission: Admission
    _fetcher: QueueFetcher
    _group: str
    _member_id: str
    _client: ClientActivity

    def __post_init__(self) -> None:
        self._catalog = self._admission.catalog
        self._key = escape(self._group)  # the name of the group's queue in each topic
        self._record_bytes = 1  # the average size of a record in the last response
        self._sources: dict[tuple[str, int], FetchSource] = {}  # by subscription id and partition
        self.settle = self._fetcher.settle
        self.leader_of = self._fetcher.leader_of
        self.stop_waiting = self._fetcher.stop_waiting

    def close(self, *, is_interrupted: bool) -> asyncio.Task[Any] | None:
        """Works like `QueueFetcher.close`. An operator's eviction is an interruption too."""
        return self._fetcher.close(is_interrupted=is_interrupted or self._client.is_evicted)

    @property
    def settings(self) -> GroupSettings:
        return group_settings(self._catalog, self._key)

    def group_topics(self) -> list[Topic]:
        """Returns the topics that the group is known to use. They must not be shown to clients."""
        record = stored_group(self._catalog, self._key)
        return list(filter(None, map(self._catalog.topic_by_name, record.topics if record else ())))

    async def sources(
        self, asked: Mapping[str, Collection[int]], context: RequestContext
    ) -> dict[str, Sources]:
        """Returns a source or a refusal for each partition, by full topic name. Raises
        RequestRefused only if the whole call is refused."""
        sources: dict[str, Sources] = {}
        with AS_REFUSALS, await self._admission.admit("ShareFetch", context) as ticket:
            deadline = Deadline(_CATCH_UP_S)
            async for name in paced(asked):
                try:
                    sources[name] = await self._sources_of(name, asked[name], ticket, deadline)
                except RequestRefused as refused:
                    sources[name] = dict.fromkeys(asked[name], refused.with_traceback(None))
        return sources

    async def _sources_of(
        self, name: str, partitions: Collection[int], ticket: Ticket, deadline: Deadline
    ) -> Sources:
        """Checks the right on one topic's queue, and returns the sources of its partitions. Sources
        of earlier fetches are reused, because they track the member's leases."""
        highest = max((0, *partitions))
        request = pb.PullRequest(topic=name, subscription=self._key, partitions=[highest])
        await self._admission.authorize(ticket, request, CONSUME)
        topic, subscription = await self._service.pulled_queue(request, deadline)
        settings = settings_with_policies(self._catalog, subscription)
        lease_ms = settings.lease_ms or self.settings.share_record_lock_duration_ms
        if settings.ack_timeout_ms:
            lease_ms = min(lease_ms, settings.ack_timeout_ms)
        sources = Sources()
        missing_error = None
        for partition in partitions:
            if not 0 <= partition < topic.partitions:
                missing_error = missing_error or no_partition(topic, highest)
                sources[partition] = missing_error
            elif source := self._sources.get((subscription.subscription_id, partition)):
                sources[partition] = source
                source.topic = topic
                source.lease_ms = lease_ms
            else:
                sources[partition] = FetchSource(
                    topic, subscription.subscription_id, partition, lease_ms
                )
        return sources

    async def fetch(
        self,
        sources: Sequence[FetchSource],
        limits: FetchLimits,
        wait_s: float,
        send: Callable[[Leased], Awaitable[SentRecords]],
        context: RequestContext,
    ) -> None:
        """Passes the leased records to `send`, and releases those that it leaves out.
        Raises RequestRefused if the caller loses all access."""
        self._keep(sources)
        # Records that are leased but do not fit into the response would have to be released again.
        fitting_records = max(1, limits.bytes_max // self._record_bytes)
        limits = limits._replace(records_max=min(limits.records_max, fitting_records))

        def may_lease(source: FetchSource) -> bool:  # The right may have ended during the wait.
            if renaming_of(self._catalog, source.topic):
                return False
            return context.has(Permission(Action.CONSUME, source.topic.name, self._key))

        async def serve() -> None:
            async with self._fetcher.fetch(sources, limits, wait_s, may_lease) as leased:
                sent = await send(leased)
                await self._fetcher.return_unsent(leased, sent.ends)
            if sent.records:
                self._record_bytes = (sent.size_bytes + sent.records - 1) // sent.records
            # The list of connections shows the member as a consumer, with the leases that it holds.
            for source, deliveries in leased.items():
                polled = context.client.poll(source.topic.name, self._key)
                for delivery in deliveries:
                    context.client.pulled(polled, delivery, source.subscription_id)
            if context.authorizer is not None:
                self._admission.quotas.charge(context.principal, Traffic.CONSUME, sent.size_bytes)

        with AS_REFUSALS, await self._admission.admit("ShareFetch", context) as ticket:
            for name in {source.topic.name: None for source in sources}:
                ticket.depends_on(Permission(Action.CONSUME, name, self._key))
                # The member is listed as a consumer even while it waits for records.
                polled = context.client.poll(name, self._key)
                polled.group = self._group
                polled.member_id = self._member_id
                polled.session_id = sessions_of(self._fetcher.caller).removesuffix("/")
            await ticket.guard(serve)

    def _keep(self, fetched: Sequence[FetchSource]) -> None:
        """Remembers the fetched sources, and the earlier sources that still hold leases. Those are
        reset, because the member may fetch them through another node meanwhile."""
        kept = {(source.subscription_id, source.partition): source for source in fetched}
        for key, source in self._sources.items():
            if key not in kept and source.held:
                kept[key] = source
                source.is_taken_over = False  # Another fetcher of the member may lease records.
                source.probe_at = 0  # The next fetch asks the partition's leader at once.
        self._sources = kept
