"""Deletes the catalog objects of transient queues that no longer exist.

There are three cases, each with its own task. A *closed* queue has just ended on this node. An
*orphan* names this node, which does not hold it, as after a restart. An *abandoned* queue belongs
to a dead node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import NoReturn

from cluster.api import Cluster
from node.base.background.timing import every
from node.delivery.unused import expires_in_ms, reap
from node.messaging.queues.transient.directory import TransientDirectory, TransientTarget
from node.store.metadata.objects.commands import DeleteObject
from node.store.metadata.objects.model import QUEUE_KIND

logger = logging.getLogger(__name__)

# A node that the controller's leader has not heard for so long loses its transient queues.
OWNER_SILENCE_MS = 5_000

_SCAN_EVERY_S = 0.5
_PROPOSAL_TIMEOUT_S = 2.0
# All queues of a dead node must be gone before the calls that wait for their names time out.
_DELETIONS_AT_ONCE = 64
_DELETIONS_PER_ROUND = 200


@dataclass(eq=False)
class TransientReaper:
    """Removes this node's objects whose tokens it does not hold, also those of earlier runs.

    On the controller's leader it also removes the objects of silent and of removed nodes. Only the
    leader judges that, because a node that is cut off finds all others silent.
    """

    cluster: Cluster
    directory: TransientDirectory
    held_tokens: Container[bytes]  # identify the queues in this node's memory
    close_lost: Callable[[], None]  # closes this node's queues whose objects are gone
    on_lost: Callable[[TransientTarget], None]  # gets each deleted orphan or abandoned queue

    def __post_init__(self) -> None:
        self._closed: dict[str, asyncio.Future[None]] = {}  # by key
        self._has_closed = asyncio.Event()

    def discard(self, key: str) -> None:
        """Schedules the deletion of a closed queue's object."""
        if key not in self._closed:
            self._closed[key] = asyncio.get_running_loop().create_future()
            self._has_closed.set()

    async def await_discarded(self, within_s: float) -> None:
        if self._closed:
            latest = next(reversed(self._closed.values()))  # They complete in order.
            await asyncio.wait([latest], timeout=within_s)

    def is_dead(self, node_id: int) -> bool:
        """Returns whether the node is no member, or has been silent for too long to count."""
        cluster = self.cluster
        is_member = cluster.catalog.member(node_id) is not None
        return not is_member or not expires_in_ms(OWNER_SILENCE_MS, cluster.silence_ms(node_id))

    async def delete_closed(self) -> NoReturn:
        while True:
            await self._has_closed.wait()
            keys = list(self._closed)[:_DELETIONS_PER_ROUND]
            targets = [self.directory.get(key) for key in keys]
            await self._delete([target for target in targets if target], self._is_orphan)
            for key in keys:
                self._closed.pop(key).set_result(None)
            if not self._closed:
                self._has_closed.clear()

    async def delete_orphans(self) -> None:
        async for _ in every(_SCAN_EVERY_S):
            self.close_lost()
            targets = [one for one in self.directory.recorded() if one.key not in self._closed]
            await self._delete(targets, self._is_orphan)

    async def delete_abandoned(self) -> None:
        """Deletes the queues of nodes that two scans in a row find dead. Only the controller's
        leader runs it."""
        suspects: set[int] = set()
        async for _ in every(_SCAN_EVERY_S):
            targets = self.directory.recorded()
            dead = set(filter(self.is_dead, {target.node_id for target in targets}))
            # A leader that was cut off itself until a moment ago needs time to hear the others.
            gone = dead & suspects
            suspects = dead
            for node_id in sorted(gone):
                logger.warning("deleting the exclusive queues of node %d, which is gone", node_id)
            abandoned = [target for target in targets if target.node_id in gone]
            await self._delete(abandoned, lambda target: self.is_dead(target.node_id))

    async def _delete(
        self, targets: list[TransientTarget], is_due: Callable[[TransientTarget], bool]
    ) -> None:
        async def delete(target: TransientTarget) -> None:
            if is_due(target) and self.directory.is_recorded(target):
                command = DeleteObject(kind=QUEUE_KIND, name=target.key, revision=target.revision)
                timeout_s = self.cluster.disk.allowing_for_writes(_PROPOSAL_TIMEOUT_S)
                await self.cluster.controller.propose(command, timeout_ms=int(timeout_s * 1000))
                if target.key not in self._closed:
                    self.on_lost(target)

        if due := {target.key: target for target in targets if is_due(target)}:
            await reap("exclusive queue", due, delete, at_once=_DELETIONS_AT_ONCE)

    def _is_orphan(self, target: TransientTarget) -> bool:
        return target.node_id == self.cluster.node_id and target.token not in self.held_tokens
