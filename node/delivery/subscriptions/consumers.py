"""Lists and ends the sessions and leases of subscriptions, for operators."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, ignoring
from node.base.rpc.fan_out import ask_all, ask_each
from node.base.rpc.paging import after_of, page_size, token_of
from node.delivery.kafka_groups.locator import CoordinatorLocator, subscription_members
from node.delivery.subscriptions.consumer_views import RANGES_MAX, ConsumerViews, merge_session
from node.delivery.subscriptions.partition_pages import encode_page_token, partition_page
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.v1 import consume_pb2 as own
from node.v1.connections_pb2 import SessionEviction
from quorumq.v1 import admin_pb2 as pb

RELEASES_MAX = 10_000
_LOOKUP_S = 1.0

# Closes the connections that use a session, and returns their number.
Disconnect = Callable[[SessionEviction], Awaitable[int]]

# These requests name the subscription in the field `name`, and the others in `subscription`.
_ByName = (
    pb.AlterSubscriptionRequest | pb.DeleteSubscriptionRequest | pb.DescribeSubscriptionRequest
)
Asked = (
    _ByName
    | pb.ListLeasesRequest
    | pb.ReleaseLeasesRequest
    | pb.ListSessionsRequest
    | pb.KickSessionRequest
    | pb.BrowseRecordsRequest
    | pb.CancelRecordsRequest
    | pb.SeekRequest
    | pb.PurgeRequest
)


@dataclass(eq=False)
class AdminConsumers:
    """Asks the leaders of all partitions (consumer_views.py), and merges their answers."""

    access: CatalogAccess
    router: PartitionRouter
    views: ConsumerViews
    groups: CoordinatorLocator

    async def list_leases(self, request: pb.ListLeasesRequest, call: Call) -> pb.ListLeasesResponse:
        deadline = Deadline.of(call)
        size = page_size(request.page_size)
        topic, row = await queue_subscription(self.access, request, deadline)

        async def ask(group_id: int, token: str) -> tuple[list[pb.LeaseInfo], str]:
            wanted = pb.ListLeasesRequest(
                subscription=row.subscription_id,
                session_id=request.session_id,
                page_size=size,
                page_token=token,
            )
            answer = await self.router.ask(group_id, self.views.leases, wanted, deadline)
            return list(answer.leases), answer.next_page_token

        leases, token = await partition_page(topic, request, ask, lambda one: one.lease_id)
        range_count = 0
        for count, lease in enumerate(leases):
            range_count += len(lease.ranges)
            if range_count > RANGES_MAX and count:
                last = leases[count - 1]
                leases = leases[:count]
                token = encode_page_token(last.partition, last.lease_id)
                break
        return pb.ListLeasesResponse(leases=leases, next_page_token=token)

    async def release_leases(
        self, request: pb.ReleaseLeasesRequest, call: Call
    ) -> pb.ReleaseLeasesResponse:
        """Returns leased records to the queue. It may be repeated. Raises RequestRefused."""
        deadline = Deadline.of(call)
        if not request.leases and not request.session_id:
            raise bad_request("leases", "or session_id is required")
        if len(request.leases) > RELEASES_MAX:
            raise bad_request(
                "leases", f"{len(request.leases)} given, {RELEASES_MAX} at most are allowed"
            )
        topic, row = await queue_subscription(self.access, request, deadline)
        by_partition: dict[int, pb.ReleaseLeasesRequest] = {}
        partitions = range(topic.partitions) if request.session_id else ()
        for partition in (*partitions, *(lease.partition for lease in request.leases)):
            self.router.group_id(topic, partition)  # raises RequestRefused
            by_partition[partition] = pb.ReleaseLeasesRequest(
                subscription=row.subscription_id, session_id=request.session_id
            )
        for lease in request.leases:
            by_partition[lease.partition].leases.append(lease)

        async def ask(partition: int) -> pb.ReleaseLeasesResponse:
            group_id = topic.group_ids[partition]
            return await self.router.ask(
                group_id, self.views.release, by_partition[partition], deadline
            )

        answers = await ask_each(list(by_partition), ask)
        return pb.ReleaseLeasesResponse(released_records=sum(a.released_records for a in answers))

    async def list_sessions(
        self, request: pb.ListSessionsRequest, call: Call
    ) -> pb.ListSessionsResponse:
        """Merges what the partitions report about each session into one item."""
        deadline = Deadline.of(call)
        size = page_size(request.page_size)
        after = after_of(request.page_token) or ""
        topic, row = await subscription_of(self.access, request, deadline)
        # The extra item shows whether another page follows.
        wanted = pb.ListSessionsRequest(
            subscription=row.subscription_id, page_size=size + 1, page_token=after
        )

        async def ask(group_id: int) -> pb.ListSessionsResponse:
            return await self.router.ask(group_id, self.views.sessions, wanted, deadline)

        # The members of a Kafka group are listed as sessions too.
        sessions = {
            member.member_id: pb.SessionInfo(
                session_id=member.member_id,
                consumer_name=member.instance_id or member.client_id,
                node_id=self.groups.node_at(self.groups.shard_of(row.name)),
                partitions=partitions,
                session_timeout_ms=member.session_timeout_ms,
            )
            for member, partitions in await subscription_members(self.router, topic, row)
            if member.member_id > after
        }
        for answer in await ask_each(topic.group_ids, ask):
            for session in answer.sessions:
                merge_session(sessions.setdefault(session.session_id, session), session)
        chosen = sorted(sessions)[:size]
        for session in map(sessions.__getitem__, chosen):
            session.node_id = self.access.catalog.machine_of(session.node_id)
        return pb.ListSessionsResponse(
            sessions=[sessions[session_id] for session_id in chosen],
            next_page_token=token_of(chosen[-1]) if len(sessions) > size else "",
        )

    async def kick_session(
        self,
        request: pb.KickSessionRequest,
        call: Call,
        *,
        disconnect: Disconnect,
    ) -> pb.KickSessionResponse:
        """Ends a session in all partitions. Raises RequestRefused with SESSION_NOT_FOUND, or
        with OUTCOME_UNKNOWN if it may have survived in some.

        Only the consumers of the native API learn that their session has ended. `disconnect` closes
        the connections of the others first, which would else get the same records again at once.
        """
        deadline = Deadline.of(call)
        topic, row = await subscription_of(self.access, request, deadline)
        host = call.client_host() or "an unknown address"
        why = f"an operator at {host} ended the session (KickSession)"
        eviction = SessionEviction(
            topic=topic.name, subscription=row.name, session_id=request.session_id, why=why, by=host
        )
        members = await subscription_members(self.router, topic, row)
        if any(member.member_id == request.session_id for member, _ in members):
            await disconnect(eviction)
            await self.groups.remove_member(row.name, request.session_id)
            return pb.KickSessionResponse()
        return await self._end_session(topic, row, eviction, disconnect, deadline)

    async def _end_session(
        self,
        topic: Topic,
        row: Subscription,
        eviction: SessionEviction,
        disconnect: Disconnect,
        deadline: Deadline,
    ) -> pb.KickSessionResponse:
        # A request without a message only looks the session up.
        lookup = own.KickRequest(
            subscription_id=row.subscription_id, session_id=eviction.session_id
        )
        kick = own.KickRequest(message=eviction.why)
        kick.MergeFrom(lookup)
        # A partition without a leader must leave time for the others.
        within = Deadline(min(_LOOKUP_S, deadline.left_s() / 4))
        before = await self.router.ask_all(topic.group_ids, self.views.kick, lookup, within)
        found = {
            group_id: answer
            for group_id, answer in zip(topic.group_ids, before, strict=True)
            if not isinstance(answer, RequestRefused)
        }
        is_late = any(isinstance(one, RequestRefused) and one.error.retriable for one in before)
        disconnected = await disconnect(eviction) if found or is_late else 0

        async def ask(group_id: int) -> pb.KickSessionResponse:
            looked_up = found.get(group_id)
            if looked_up is None:
                looked_up = await self.router.ask(group_id, self.views.kick, lookup, deadline)
            with ignoring("SESSION_NOT_FOUND"):  # An attempt whose answer was lost has ended it.
                kicked = await self.router.ask(group_id, self.views.kick, kick, deadline)
                if not disconnected:  # Otherwise the connections have given back their records.
                    return kicked
            return looked_up

        answers = await ask_all(topic.group_ids, ask)
        refusals = [answer for answer in answers if isinstance(answer, RequestRefused)]
        others = [refused for refused in refusals if refused.reason != "SESSION_NOT_FOUND"]
        is_refused = len(refusals) == len(answers) and not disconnected
        if is_refused and all(one.error.outcome_known for one in refusals):
            raise (others or refusals)[0]  # nothing was done
        if others:
            text = f"the session may go on in some partitions: {others[0]}"
            raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from others[0]
        kicked = [answer for answer in answers if not isinstance(answer, RequestRefused)]
        return pb.KickSessionResponse(released_records=sum(one.released_records for one in kicked))


async def subscription_of(
    access: CatalogAccess, request: Asked, deadline: Deadline
) -> tuple[Topic, Subscription]:
    """Returns the subscription that the request names. Raises RequestRefused."""
    subscription_id = request.subscription_id if request.HasField("subscription_id") else None
    name = request.name if isinstance(request, _ByName) else request.subscription
    return await access.subscription(request.topic, name, subscription_id, deadline)


async def queue_subscription(
    access: CatalogAccess, request: Asked, deadline: Deadline
) -> tuple[Topic, Subscription]:
    """Works like `subscription_of`, but rejects a stream subscription."""
    topic, row = await subscription_of(access, request, deadline)
    if row.kind is not SubscriptionKind.QUEUE:
        text = f"{row.name} is of kind STREAM: its consumers hold partitions, not records"
        raise bad_request("subscription", text)
    return topic, row
