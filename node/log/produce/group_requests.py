"""Numbers a node's requests to store copies, so that a shared group recognizes a repeat."""

from __future__ import annotations

import asyncio
from itertools import count

from cluster.api import ControllerUnavailable
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.log.produce.group_appends import COPIED_BYTES_MAX, COPIES_MAX, GroupAppender
from node.log.produce.identity_retry import final_refusal, is_identity_lost
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.metadata.topics.tables import TopicTables
from node.store.replica import retained_entries
from node.v1 import shared_pb2 as pb

_IDENTIFY_MS = 1_000


class GroupRequests:
    """Lends each request a producer id that no other request to its group is using."""

    def __init__(self, catalog: TopicTables, appender: GroupAppender, ids: ProducerIds) -> None:
        self._catalog = catalog
        self._appender = appender
        self._ids = ids
        # The unused producer ids of each group, with their next sequence numbers.
        self._identities: dict[int, list[tuple[int, int]]] = {}

    def host_of(self, topic: Topic) -> int:
        """Returns the shared group that takes copies for the topic, or 0 if there is none."""
        if not topic.is_shared:
            return 0
        return self._catalog.host_of(topic.group_ids[0])

    def stores_once(self, batch_bytes: int) -> bool:
        """Returns whether the copies of such a batch in one request share their storage."""
        return batch_bytes >= retained_entries.REFERENCED_BYTES_MIN

    def copies_max(self, batch_bytes: int) -> int:
        """Returns how many topics a request with one batch may name."""
        if self.stores_once(batch_bytes):
            return COPIES_MAX
        return max(1, min(COPIES_MAX, COPIED_BYTES_MAX // batch_bytes))

    async def send(
        self, host_id: int, request: pb.AppendCopiesRequest, deadline: Deadline
    ) -> pb.AppendCopiesResponse:
        """Raises RequestRefused OUTCOME_UNKNOWN. After any other refusal it lists all copies as
        unstored, so that each gets its reason, or its retries, from its own topic."""
        unused = self._identities.setdefault(host_id, [])
        for attempt in count(1):
            try:
                identity = unused.pop() if unused else await self._new_identity()
            except ControllerUnavailable, TimeoutError:
                break  # The batchers of the topics may still have identities.
            request.producer_id, request.sequence = identity
            sent_at = asyncio.get_running_loop().time()
            try:
                response = await self._appender.append(host_id, request, deadline)
            except RequestRefused as refused:
                if is_identity_lost(refused):
                    unused.clear()  # These have been idle even longer.
                failure = final_refusal(
                    refused, self._ids, identities_used=attempt, sent_at=sent_at
                )
                if failure is None:
                    continue
                if failure.error.outcome_known:
                    break
                raise RequestRefused("OUTCOME_UNKNOWN", failure.error.message) from None
            unused.append((request.producer_id, request.sequence + 1))
            return response
        return pb.AppendCopiesResponse(unstored=range(len(request.numbers)))

    async def _new_identity(self) -> tuple[int, int]:
        async with asyncio.timeout(_IDENTIFY_MS / 1000):  # It may wait behind other callers.
            return await self._ids.next(timeout_ms=_IDENTIFY_MS), 0
