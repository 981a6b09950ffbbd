"""Serves the stream on which a standby sends its *pulls*, the requests for the next log entries.

The standby connects to any node, which relays each pull to the leader of its log. Results return in
any order, with the tickets of their pulls.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator

from cluster.tasks import TaskGroup
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.call import HOLD_S, Deadline, Send
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.rpc.feed_methods import FORWARDED_FOLLOW
from node.base.rpc.peer_channel import NodeChannels
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.feed.logs import LogFeed
from node.messaging.mirrors.pull_stream import PullStream
from node.store.metadata.partition_router import no_partition, topic_deleted
from node.v1 import mirror_feed_pb2 as pb

_RESPONSE_BYTES = 2 << 20  # A result that exceeds it is sent by itself.
_PULLS_MAX = 50_000  # that wait on one stream


class FeedStreams:
    """Answers or relays pulls. All standbys share one relay stream to each other node."""

    def __init__(self, context: MirrorContext, logs: LogFeed, channels: NodeChannels) -> None:
        self._context = context
        self._logs = logs
        self._channels = channels
        self._relays: dict[int, PullStream] = {}  # by node

    async def serve(
        self,
        requests: AsyncIterator[pb.FollowRequest],
        send: Send[pb.FollowResponse],
        *,
        forwards: bool = True,
    ) -> None:
        results = deque[pb.Pulled]()
        is_due = asyncio.Event()

        async def answer(pull: pb.Pull) -> None:
            ticket = pull.ticket
            try:
                result = await self._answer(pull, forwards)
            except Exception as error:  # It becomes the result, and `refused_of` logs any bug.
                result = pb.Pulled(error=refused_of(error).error)
            result.ticket = ticket
            results.append(result)
            is_due.set()

        async with TaskGroup("feed") as tasks:
            tasks.start(_send_all(results, is_due, send), name="results")
            async for request in requests:
                self._check_stream(len(tasks) + len(request.pulls))
                is_due.set()  # Even an empty response serves as a heartbeat.
                for pull in request.pulls:
                    tasks.start(answer(pull), name="pull")
            tasks.cancel()

    def _check_stream(self, pulls: int) -> None:
        """Ends a stream with too many pulls. So does an isolated node, whereupon the standby tries
        another one."""
        router = self._context.router
        members = self._context.catalog.members()
        if 2 * sum(router.reaches(member.node_id) for member in members) < len(members):
            raise RequestRefused("NO_LEADER", "this node cannot reach most of its cluster")
        if pulls > _PULLS_MAX:
            raise RequestRefused("THROTTLED", f"more than {_PULLS_MAX} pulls are waiting")

    async def _answer(self, pull: pb.Pull, forwards: bool) -> pb.Pulled:
        router = self._context.router
        deadline = Deadline(HOLD_S)
        if (group_id := self._group_id(pull)) is None:
            await self._context.access.current(deadline)
            if (group_id := self._group_id(pull)) is None:
                topic = router.catalog.topic_by_id(pull.topic_id)
                raise no_partition(topic, pull.partition) if topic else topic_deleted()
        while (local := router.led_here(group_id)) is None:
            leadership = await router.hold(group_id, deadline)
            leader_id = leadership[0]
            if leader_id != router.node_id and forwards:
                result = await self._relay(leader_id).pull(pull)
                if result.HasField("error") and result.error.retriable:
                    router.lost(group_id, leadership)
                return result
            if leader_id != router.node_id or not deadline.left_s():
                raise RequestRefused("NO_LEADER", f"node {router.node_id} does not lead")
            await asyncio.sleep(QUICK_RETRY_S)
        return await self._logs.read(local, pull)

    def _group_id(self, pull: pb.Pull) -> int | None:
        catalog = self._context.catalog
        topic = catalog.topic_by_id(pull.topic_id) if pull.topic_id else catalog.shared_groups()
        if topic is None or pull.partition >= topic.partitions:
            return None
        return topic.group_ids[pull.partition]

    def _relay(self, node_id: int) -> PullStream:
        if node_id not in self._relays:
            self._relays[node_id] = PullStream(
                lambda: self._channels(node_id).bidi_stream(FORWARDED_FOLLOW),
                lambda failure: RequestRefused("NO_LEADER", failure.details),
                self._context.tasks,
            )
        return self._relays[node_id]


async def _send_all(
    results: deque[pb.Pulled], is_due: asyncio.Event, send: Send[pb.FollowResponse]
) -> None:
    while True:
        await is_due.wait()
        response = pb.FollowResponse()
        size = 0
        while results and (not size or size + results[0].ByteSize() <= _RESPONSE_BYTES):
            size += results[0].ByteSize()
            response.results.append(results.popleft())
        if not results:
            is_due.clear()
        await send(response)
