"""Implements the serving node's end of a consumer's link to a node that leads partitions."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from cluster.pump import Wait
from cluster.tasks import TaskGroup
from node.base.rpc.large_delivery import LinkResponse
from node.delivery.queue.leader.leader_link import HandleResponse, LeaderLink
from node.delivery.queue.leader.settle_calls import AckTerms
from node.v1 import consume_pb2 as pb
from quorumq.channel import CallFailed

logger = logging.getLogger(__name__)


class LinkStream(Protocol):
    """A PeerStream to another node, or this node's own LeaderLink."""

    def send(self, request: pb.ConsumeLinkRequest) -> None: ...
    async def dispatch(self, handle: HandleResponse) -> None: ...
    def cancel(self) -> None: ...


@dataclass(eq=False)
class NodeLink:
    """Passes each response to `received`, and calls `ended` once, however the link ends. During a
    wait that `received` returns, the leader stops sending, and soon stops leasing."""

    node_id: int
    stream: LinkStream
    received: Callable[[NodeLink, LinkResponse], Wait | None]
    ended: Callable[[NodeLink], None]
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self.task = self.tasks.start(self._run(), name=f"link to node {self.node_id}")
        self.task.add_done_callback(lambda _: self.stream.cancel())  # It may never have begun.

    def send(self, **request: Any) -> None:
        self.stream.send(pb.ConsumeLinkRequest(**request))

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
        if isinstance(self.stream, LeaderLink):
            answered = partial(answer, partition, number)
            return self.stream.acknowledge(partition, request, terms, answered)
        message = pb.ConsumeLinkRequest()
        ack = message.ack  # It is filled in place, since a constructor would copy it.
        ack.partition = partition
        ack.number = number
        ack.request.CopyFrom(request)
        ack.renews_credit = terms.renews_credit
        ack.may_defer = terms.may_defer
        self.stream.send(message)
        return False

    async def _run(self) -> None:
        """Returns when the stream ends."""
        try:
            await self.stream.dispatch(partial(self.received, self))
        except CallFailed as failure:
            # Every consumer retries an unavailable node many times a second. The transport reports
            # a lost connection once.
            level = logging.DEBUG if failure.code.name == "UNAVAILABLE" else logging.INFO
            logger.log(level, "consuming from node %d: %s", self.node_id, failure)
        finally:
            self.stream.cancel()
            self.ended(self)
