"""Makes a temporary destination known to all nodes without writing to the catalog.

Spring's JmsTemplate creates a temporary queue for each request, and deletes it after the reply. Its
catalog object would cost two flushes, although nothing of the queue outlives its node. That node
therefore *announces* the queue to all others, which keep it in memory, and *withdraws* it at its
end. Only a queue that lasts gets an object. A node that starts later finds it there, and asks the
other nodes for the queues that have none yet.

An announcement counts only if every node accepts it. Each node accepts one per name, so two queues
cannot both get a name in this way. After any refusal or silence, the catalog decides instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, peer_method
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.rpc.fan_out import ask_all
from node.messaging.queues.transient.directory import TransientDirectory, TransientTarget
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import transient_pb2 as pb

_ANNOUNCE = peer_method("transient.announce", pb.TransientAnnouncement, pb.TransientAcceptance)
_WITHDRAW = peer_method("transient.withdraw", pb.TransientAnnouncement, Empty)
_LIST = peer_method("transient.announced", Empty, pb.TransientAnnouncements)

_ANSWER_TIMEOUT_S = 0.5
_REVIEW_EVERY_S = 1.0


@dataclass(eq=False, repr=False)
class Announcements:
    """Sends this node's announcements, and keeps those of the other nodes in the directory.

    `is_taken` returns whether a key has a queue, or this node is creating one with it. `has_ended`
    returns whether another node's queue is known to be gone.
    """

    cluster: Cluster
    router: PartitionRouter
    directory: TransientDirectory
    tasks: TaskGroup
    is_taken: Callable[[str], bool]
    has_ended: Callable[[TransientTarget], Awaitable[bool]]

    def __post_init__(self) -> None:
        self._reviews = KeyedTasks(self.tasks, "review announced queues")
        self.cluster.calls.serve(_ANNOUNCE, self._accept)
        self.cluster.calls.serve(_WITHDRAW, self._forget)
        self.cluster.calls.serve(_LIST, self._list)

    def may_announce(self, key: str) -> bool:
        """Returns False if an announcement is certain to fail."""
        return not self.is_taken(key) and all(map(self.router.reaches, self.cluster.peers))

    async def announce(self, target: TransientTarget) -> bool:
        """Returns whether all nodes have accepted the queue. Otherwise it has been withdrawn."""
        calls = self.cluster.calls
        request = _announcement(target)

        async def ask(node_id: int) -> bool:
            answer = await calls.try_ask(node_id, _ANNOUNCE, request, _ANSWER_TIMEOUT_S)
            return answer is not None and answer.is_accepted

        peers = self.cluster.peers
        answers = await ask_all(peers, ask)
        accepting = [node_id for node_id, answer in zip(peers, answers, strict=True) if answer]
        if len(accepting) < len(peers):
            await self._withdraw_from(accepting, target)
            return False
        self.directory.add_announced(target)
        return True

    async def withdraw(self, target: TransientTarget) -> None:
        """A node that misses this finds out in its next reviews."""
        self.directory.drop_announced(target)
        await self._withdraw_from(self._reached_peers(), target)

    def _reached_peers(self) -> list[int]:
        return list(filter(self.router.reaches, self.cluster.peers))

    async def _withdraw_from(self, node_ids: list[int], target: TransientTarget) -> None:
        calls = self.cluster.calls
        request = _announcement(target)

        async def ask(node_id: int) -> None:
            await calls.try_ask(node_id, _WITHDRAW, request, _ANSWER_TIMEOUT_S)

        await ask_all(node_ids, ask)

    # --- on the other nodes ----------------------------------------------------------------------

    async def fetch_earlier(self) -> None:
        """Learns of the queues that were announced before this node started."""

        async def ask(node_id: int) -> None:
            answer = await self.cluster.calls.try_ask(node_id, _LIST, Empty(), _ANSWER_TIMEOUT_S)
            for one in answer.announcements if answer else ():
                if one.definition.node_id != self.cluster.node_id:  # Its earlier queues have ended.
                    await self._accept(one)

        await ask_all(self._reached_peers(), ask)

    async def _list(self, _request: Empty) -> pb.TransientAnnouncements:
        announced = self.directory.announced()
        return pb.TransientAnnouncements(announcements=map(_announcement, announced))

    async def _accept(self, request: pb.TransientAnnouncement) -> pb.TransientAcceptance:
        if self.is_taken(request.key):
            return pb.TransientAcceptance(is_accepted=False)
        self.directory.add_announced(_target(request))
        self._reviews.start(None, self._review)
        return pb.TransientAcceptance(is_accepted=True)

    async def _forget(self, request: pb.TransientAnnouncement) -> Empty:
        self.directory.drop_announced(_target(request))
        return Empty()

    async def _review(self) -> None:
        """Drops the announcements whose withdrawal was lost, or whose node has died."""

        async def review(target: TransientTarget) -> None:
            if self.directory.is_recorded(target) or await self.has_ended(target):
                self.directory.drop_announced(target)

        while earlier := self._of_other_nodes():
            await asyncio.sleep(_REVIEW_EVERY_S)
            await ask_all([one for one in earlier if self.directory.is_announced(one)], review)

    def _of_other_nodes(self) -> list[TransientTarget]:
        return [one for one in self.directory.announced() if one.node_id != self.cluster.node_id]


def _announcement(target: TransientTarget) -> pb.TransientAnnouncement:
    return pb.TransientAnnouncement(key=target.key, definition=target.definition())


def _target(announcement: pb.TransientAnnouncement) -> TransientTarget:
    return TransientTarget.of_definition(announcement.key, announcement.definition, revision=0)
