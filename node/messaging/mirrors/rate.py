"""Keeps all nodes together within the rate limit of a mirror."""

from __future__ import annotations

import asyncio

from cluster.api import peer_method
from node.messaging.mirrors.context import MirrorContext
from node.v1 import mirror_feed_pb2 as pb

_SPEND = peer_method("mirror.spend", pb.SpendRequest, pb.SpendResponse)
_ASK_S = 1.0


class RateLimits:
    """The reachable node with the lowest id keeps the accounts, so one partition can use it all."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._free_at: dict[tuple[int, int], float] = {}  # loop times, by mirror and rate
        context.cluster.calls.serve(_SPEND, self._book)

    async def spend(self, mirror: int, bytes_per_s: int, size: int) -> None:
        """Waits for the turn of so many bytes. A rate of 0 means no limit."""
        if not bytes_per_s or not size:
            return
        context, members = self._context, self._context.catalog.members()
        node_id = next(one.node_id for one in members if context.router.reaches(one.node_id))
        request = pb.SpendRequest(mirror=mirror, size=size, bytes_per_s=bytes_per_s)
        response = await context.cluster.calls.try_ask(node_id, _SPEND, request, _ASK_S)
        await asyncio.sleep((response or await self._book(request)).wait_s)

    async def _book(self, request: pb.SpendRequest) -> pb.SpendResponse:
        now, key = asyncio.get_running_loop().time(), (request.mirror, request.bytes_per_s)
        self._free_at = {known: at for known, at in self._free_at.items() if at > now}
        start = self._free_at.get(key, now)
        self._free_at[key] = start + request.size / request.bytes_per_s
        return pb.SpendResponse(wait_s=start - now)
