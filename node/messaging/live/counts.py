"""Counts the Pub/Sub subscriptions of the whole cluster, for Redis's PUBSUB command."""

from __future__ import annotations

from collections.abc import Iterable

from cluster.api import Cluster, peer_method
from node.base.filters.globs import compile_pattern
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps, mapped
from node.messaging.live.model import Space, SpaceKind
from node.messaging.live.service import LiveFanOut
from node.v1 import live_pb2 as pb

_COUNT = peer_method("live.census", pb.LiveCensusRequest, pb.LiveCensusResponse)

NAMES_BYTES_MAX = 4 << 20  # of the names on one node, with their overhead
_NAME_OVERHEAD_BYTES = 8
_ANSWER_TIMEOUT_S = 2.0


class SubscriptionCounts:
    """Asks each node that is alive. One that does not answer counts as having no subscribers."""

    def __init__(self, cluster: Cluster, live: LiveFanOut, work: WorkBudget) -> None:
        self._cluster = cluster
        self._live = live
        self._work = work
        cluster.calls.serve(_COUNT, self._serve)

    async def topics(self, space: Space, glob: str) -> dict[str, int]:
        """Returns the number of subscriptions of each subscribed topic that matches the glob."""
        compile_pattern(glob.encode("latin-1"))  # This raises if the glob is too long.
        return await self._ask(space, pb.LiveCensusRequest(glob=glob))

    async def named(self, space: Space, topics: Iterable[str]) -> dict[str, int]:
        return await self._ask(space, pb.LiveCensusRequest(only=pb.LiveNames(names=topics)))

    async def patterns(self, space: Space) -> dict[str, int]:
        return await self._ask(space, pb.LiveCensusRequest(of_patterns=True, glob="*"))

    async def _ask(self, space: Space, request: pb.LiveCensusRequest) -> dict[str, int]:
        cluster = self._cluster
        totals = dict[str, int]()
        request.kind, request.namespace = space

        def add(counted: tuple[str, int]) -> None:
            name, count = counted
            totals[name] = totals.get(name, 0) + count

        async def ask(node_id: int) -> None:
            if answer := await cluster.calls.try_ask(node_id, _COUNT, request, _ANSWER_TIMEOUT_S):
                if answer.is_too_large:
                    text = f"the names on one node exceed {NAMES_BYTES_MAX} bytes"
                    raise RequestRefused("QUOTA", text, retriable=False)
                await self._work.run(mapped(add, zip(answer.names, answer.counts, strict=True)))

        await ask_each([cluster.node_id, *filter(cluster.is_alive, cluster.peers)], ask)
        return totals

    async def _serve(self, request: pb.LiveCensusRequest) -> pb.LiveCensusResponse:
        return await self._work.run(self._counting(request))

    def _counting(self, request: pb.LiveCensusRequest) -> Steps[pb.LiveCensusResponse]:
        """Counts this node's subscriptions."""
        response = pb.LiveCensusResponse()
        subscribers = self._live.subscribers(Space(SpaceKind(request.kind), request.namespace))
        if subscribers is None:
            return response
        table = subscribers.by_pattern if request.of_patterns else subscribers.by_topic
        is_named = request.HasField("only")
        glob = b"*" if is_named else request.glob.encode("latin-1")
        matches = compile_pattern(glob).fullmatch
        size = 0
        names = dict.fromkeys(request.only.names) if is_named else list(table)
        for name in names:
            subscriptions = table.get(name)
            if subscriptions and matches(name.encode("latin-1")):
                size += len(name) + _NAME_OVERHEAD_BYTES
                if size > NAMES_BYTES_MAX:
                    return pb.LiveCensusResponse(is_too_large=True)
                response.names.append(name)
                response.counts.append(len(subscriptions))
            yield
        return response
