"""Forwards a stream consumer's heartbeats to the leaders of the partitions that it owns."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_all
from node.delivery.stream.feed import OwnedPartition
from node.delivery.stream.owners import PartitionOwners
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import share_pb2 as own

_INTERVAL_S = 1.0


class StreamHeartbeats:
    """Reports the consumer's silence to each leader, and passes the responses to `answered`."""

    def __init__(
        self,
        router: PartitionRouter,
        owners: PartitionOwners,
        *,
        subscription_id: str,
        owned: Mapping[int, OwnedPartition],
        silent_ms: Callable[[], int],
        answered: Callable[[list[OwnedPartition], own.KeepPartitionsResponse], None],
    ) -> None:
        self.relayed: set[int] = set()  # partitions whose leaders answer through another node
        self._router = router
        self._owners = owners
        self._subscription_id = subscription_id
        self._owned = owned
        self._silent_ms = silent_ms
        self._answered = answered

    async def send_direct(self) -> None:
        """Sends one heartbeat to each reachable node that leads an owned partition."""
        by_node: dict[int, list[OwnedPartition]] = {}
        for owned in self._owned.values():
            leadership = self._router.leadership(owned.group_id)
            if leadership is not None and self._router.reaches_leader(owned.group_id):
                by_node.setdefault(leadership[0], []).append(owned)
        await ask_all(list(by_node.values()), self._send)

    async def relay_forever(self) -> None:
        """Sends a heartbeat for each partition whose leader this node does not reach.

        This is a separate task so that leaderless partitions do not delay direct heartbeats.
        """

        async def relay(owned: OwnedPartition) -> int:
            await self._send([owned])
            return owned.partition

        async for _ in every(_INTERVAL_S):
            held = self._owned.values()
            unreached = [one for one in held if not self._router.reaches_leader(one.group_id)]
            answers = await ask_all(unreached, relay) if unreached else []
            self.relayed = {answer for answer in answers if isinstance(answer, int)}

    async def _send(self, partitions: list[OwnedPartition]) -> None:
        """Renews ownership of partitions that one node leads. Raises RequestRefused."""
        request = own.KeepPartitionsRequest(
            subscription_id=self._subscription_id,
            silent_ms=self._silent_ms(),
            partitions=[
                own.KeptPartition(
                    group_id=owned.group_id, generation=owned.generation, stream=owned.stream
                )
                for owned in partitions
            ],
        )
        answer = await self._router.ask(
            partitions[0].group_id, self._owners.keep, request, Deadline(_INTERVAL_S)
        )
        self._answered(partitions, answer)
