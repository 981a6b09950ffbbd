"""Implements the serving node's end of a consumer's link to a node that leads partitions."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, Self

from cluster.tasks import TaskGroup
from node.delivery.queue.leader.leader_link import LeaderLink
from node.delivery.queue.leader.settle_calls import AckTerms
from node.v1 import consume_pb2 as pb
from quorumq.channel import CallFailed

logger = logging.getLogger(__name__)


class LinkStream(Protocol):
    """A quorumq.channel.RequestStream to another node, or this node's own LeaderLink."""

    def __aiter__(self) -> Self: ...
    async def __anext__(self) -> pb.ConsumeLinkResponse: ...
    async def write(self, request: pb.ConsumeLinkRequest) -> None: ...
    def cancel(self) -> None: ...


@dataclass(eq=False)
class NodeLink:
    """Passes each response to `received`, and calls `ended` once, however the link ends. While
    `received` blocks, the leader stops sending, and soon stops leasing."""

    node_id: int
    stream: LinkStream
    received: Callable[[NodeLink, pb.ConsumeLinkResponse], Awaitable[None]]
    ended: Callable[[NodeLink], None]
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._requests: deque[pb.ConsumeLinkRequest] = deque()
        self._woken = asyncio.Event()
        # A link within this node is called directly, once the queued requests have been written.
        self._local: LeaderLink | None = None
        self.task = self.tasks.start(self._run(), name=f"link to node {self.node_id}")

    def send(self, **request: Any) -> None:
        if self._local is not None:
            self._local.handle(pb.ConsumeLinkRequest(**request))
        else:
            self._requests.append(pb.ConsumeLinkRequest(**request))
            self._woken.set()

    def acknowledge(
        self,
        partition: int,
        number: int,
        request: pb.SettleRequest,
        terms: AckTerms,
        answer: Callable[[int, int, bytes], None],
    ) -> bool:
        """Sends a LinkAck, and returns whether a delivery is known to follow at once.

        A leader on this node passes the fields of the result to `answer` instead of responding,
        which saves four messages for each job.
        """
        if self._local is not None:
            answered = partial(answer, partition, number)
            return self._local.acknowledge(partition, request, terms, answered)
        ack = pb.LinkAck(
            partition=partition,
            number=number,
            request=request,
            renews_credit=terms.renews_credit,
            may_defer=terms.may_defer,
        )
        self.send(ack=ack)
        return False

    async def _run(self) -> None:
        """Returns when the stream ends."""
        try:
            async with TaskGroup(f"link to node {self.node_id}") as tasks:
                writer = tasks.start(self._write_all(), name="writer")
                async for response in self.stream:
                    await self.received(self, response)
                    del response  # An idle link would keep the batch in memory.
                writer.cancel()
        except CallFailed as failure:
            logger.info("consuming from node %d: %s", self.node_id, failure)
        finally:
            self._local = None
            self.stream.cancel()
            self.ended(self)

    async def _write_all(self) -> None:
        while True:
            while self._requests:
                await self.stream.write(self._requests.popleft())
            if isinstance(self.stream, LeaderLink):
                self._local = self.stream
                return
            self._woken.clear()
            await self._woken.wait()
