"""Sends a consumer to a replica in its zone, and back to the leader (KIP-392)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from weakref import WeakKeyDictionary

from node.api.topics.log_reading import FetchedPartition, LogReadingApi
from node.base.work.pace import pause_if_due
from node.protocols.kafka.routes import KafkaCall

# A redirected consumer that comes back probably cannot reach the other replica. It is not
# redirected again for this long, so that it advances even if two nodes disagree.
RETURNED_S = 15.0
_RECHECK_S = 1.0
_NO_NODE = 0

_DueTimes = dict[tuple[str, int], float]  # loop times, by topic and partition


class ReadReplicas:
    """Chooses the preferred read replicas of consumers that name their zone."""

    def __init__(self, log: LogReadingApi, node_id: int) -> None:
        self._log = log
        self._node_id = node_id
        # When each connection may next be redirected. Its `closed` future identifies it.
        self._redirect_times: WeakKeyDictionary[asyncio.Future[None], _DueTimes] = (
            WeakKeyDictionary()
        )
        self._rotation = 0

    async def closer(
        self, call: KafkaCall, zone: str, partitions: Sequence[FetchedPartition]
    ) -> dict[FetchedPartition, int]:
        """Returns a node id for each partition that a replica in `zone` can serve instead."""
        now = asyncio.get_running_loop().time()
        due_at = self._redirect_times.get(call.closed, {})
        due = [
            fetched
            for fetched in partitions
            if due_at.get((fetched.name, fetched.partition), now) <= now
        ]
        if not due:
            return {}
        brokers = call.brokers.live()
        nearby = {node_id for node_id, broker in brokers.items() if broker.rack == zone}
        redirects: dict[FetchedPartition, int] = {}
        is_remote = bool(nearby) and self._node_id not in nearby
        if is_remote:
            # This waits for no records. It checks each partition, and sets `refused`.
            await self._log.wait(due, call.context, min_bytes=0, wait_s=0, woken=asyncio.Event())
        due_at = {key: at for key, at in due_at.items() if at > now}
        self._redirect_times[call.closed] = due_at
        for fetched in due:
            await pause_if_due()
            if fetched.refused is not None:
                continue
            if is_remote:
                node_id = self._choose(fetched, nearby)
                if node_id in brokers:
                    redirects[fetched] = node_id
            delay_s = RETURNED_S if fetched in redirects else _RECHECK_S
            due_at[fetched.name, fetched.partition] = now + delay_s
        return redirects

    def _choose(self, fetched: FetchedPartition, nearby: set[int]) -> int:
        """Returns the node to redirect to. Only the leader knows which replicas are in sync, so
        other nodes redirect to the leader."""
        replicas = self._log.replicas(fetched)
        if replicas.leader != self._node_id:
            return replicas.leader if nearby.intersection(replicas.voters) else _NO_NODE
        usable = [node_id for node_id in replicas.in_sync if node_id in nearby]
        return usable[fetched.partition % len(usable)] if usable else _NO_NODE

    async def instead(
        self, call: KafkaCall, refused: Sequence[FetchedPartition]
    ) -> dict[FetchedPartition, int]:
        """Returns where to fetch partitions that this node cannot serve. The error alone would
        leave librdkafka here for minutes, since the leader has not changed."""
        if not refused:
            return {}
        live = call.brokers.live()
        is_cut_off = call.brokers.is_cut_off()
        all_brokers = call.brokers.all()
        redirects: dict[FetchedPartition, int] = {}
        self._rotation += 1
        for fetched in refused:
            await pause_if_due()
            replicas = self._log.replicas(fetched)
            if replicas.leader in live and replicas.leader != self._node_id:
                redirects[fetched] = replicas.leader
            elif is_cut_off or replicas.leader != self._node_id:
                others = [n for n in replicas.voters if n in all_brokers and n != self._node_id]
                if not is_cut_off:  # Otherwise the client may reach nodes that this one cannot.
                    others = [n for n in others if n in live]
                if others:  # Each answer tries another one.
                    redirects[fetched] = others[self._rotation % len(others)]
        return redirects
