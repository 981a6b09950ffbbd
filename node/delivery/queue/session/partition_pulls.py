"""Sends the requests of a pull to the leader of one partition, on whichever node that is.

Pull (pull_search.py) and the fetchers of share groups (fetcher.py) both lease records this way.
"""

from __future__ import annotations

import asyncio
import contextlib

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.pull_leasing import PullLeasing
from node.delivery.queue.leader.pull_probes import PullProbes
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.queue.pauses import QueuePauses
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import consume_pb2 as own


class PartitionPulls:
    """Asks leaders for records, and has them release those that will not reach their caller.

    `probe`, `renew` and `pull` are operations for `PartitionRouter.ask`.
    """

    def __init__(
        self,
        router: PartitionRouter,
        dispatchers: DispatcherRegistry,
        tasks: TaskGroup,
        pauses: QueuePauses,
    ) -> None:
        self.router = router
        self.tasks = tasks
        self.pauses = pauses
        probes = PullProbes(dispatchers)
        leasing = PullLeasing(router, dispatchers)
        offer = router.offer
        self.probe = offer("queue.pull_look", probes.probe, relays=True)
        self.renew = offer("queue.pull_renew", probes.renew, relays=True)
        self.pull = offer("queue.pull", leasing.pull, changes=True, relays=True)
        self._abandon = offer("queue.pull_abandon", leasing.abandon, changes=True, relays=True)
        self._take_over = offer("queue.pull_take_over", probes.take_over, relays=True)

    async def lease(
        self, group_id: int, request: own.PullPartitionRequest, deadline: Deadline
    ) -> own.PullPartitionResponse:
        """Pulls from one partition, for a caller that does not repeat the request."""
        try:
            leased = await self.router.ask(group_id, self.pull, request, deadline)
        except asyncio.CancelledError, RequestRefused:
            self.start_release(group_id, request.consumer)
            raise
        if request.consumer.subscription_id in self.pauses.unrestricted:
            return leased
        return self.unless_paused(group_id, request, leased)

    async def take_over(
        self, group_id: int, request: own.PullLookRequest, deadline: Deadline
    ) -> own.PullLookResponse:
        """Releases the other leases of the request's caller, if it names one, and then probes."""
        return await self.router.ask(group_id, self._take_over, request, deadline)

    def unless_paused(
        self, group_id: int, request: own.PullPartitionRequest, leased: own.PullPartitionResponse
    ) -> own.PullPartitionResponse:
        """Releases the records of a pull that a pause has overtaken."""
        if leased.deliveries and self.pauses.is_paused(request.consumer.subscription_id):
            self.start_release(group_id, request.consumer)
            return own.PullPartitionResponse()
        return leased

    def start_release(self, group_id: int, pull: own.PullLookRequest | own.OpenConsumer) -> None:
        """Releases the leases of a pull in the background."""
        request = own.CloseSessionRequest(
            subscription_id=pull.subscription_id, session_id=pull.session_id
        )
        with contextlib.suppress(TaskGroupClosing):
            self.tasks.start(self._release_abandoned(group_id, request), name="abandoned pull")

    async def _release_abandoned(self, group_id: int, request: own.CloseSessionRequest) -> None:
        """Returns the records of a pull that nobody will receive. If it fails, they expire."""
        with contextlib.suppress(RequestRefused):
            await self.router.ask(group_id, self._abandon, request, Deadline(HOLD_S))
