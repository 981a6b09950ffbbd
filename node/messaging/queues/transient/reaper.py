"""Deletes the catalog objects of transient queues that no longer exist."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from typing import NoReturn

from cluster.api import Cluster, ControllerUnavailable
from cluster.tasks import TaskGroup
from node.messaging.queues.transient.directory import TransientDirectory, TransientTarget
from node.store.metadata.objects.commands import DeleteObject
from node.store.metadata.objects.model import QUEUE_KIND

logger = logging.getLogger(__name__)

# A node that the controller's leader has not heard for so long loses its transient queues.
OWNER_SILENCE_MS = 5_000

_SCAN_EVERY_S = 0.5
_PROPOSAL_MS = 2_000
# All queues of a dead node must be gone before the calls that wait for their names time out.
_DELETIONS_AT_ONCE = 64
_DELETIONS_PER_ROUND = 200


class TransientReaper:
    """Removes this node's objects whose tokens it does not hold, also those of earlier runs.

    On the controller's leader it also removes the objects of silent and of removed nodes. Only the
    leader judges that, because a node that is cut off finds all others silent.
    """

    def __init__(
        self,
        cluster: Cluster,
        directory: TransientDirectory,
        held_tokens: Container[bytes],
        close_lost: Callable[[], None],
    ) -> None:
        self._cluster = cluster
        self._directory = directory
        self._held_tokens = held_tokens
        self._close_lost = close_lost
        self._closed: dict[str, asyncio.Future[None]] = {}  # by key
        self._has_closed = asyncio.Event()
        self._suspects: set[int] = set()

    def discard(self, key: str) -> None:
        """Has the object of a queue that was closed here deleted without waiting for a scan."""
        if key not in self._closed:
            self._closed[key] = asyncio.get_running_loop().create_future()
            self._has_closed.set()

    async def await_discarded(self, within_s: float) -> None:
        if self._closed:
            await asyncio.wait([next(reversed(self._closed.values()))], timeout=within_s)

    def is_dead(self, node_id: int) -> bool:
        """Returns whether the node is no member, or has been silent for too long to count."""
        cluster = self._cluster
        is_member = cluster.catalog.member(node_id) is not None
        return not is_member or cluster.silence_ms(node_id) >= OWNER_SILENCE_MS

    async def delete_closed(self) -> NoReturn:
        while True:
            await self._has_closed.wait()
            keys = list(self._closed)[:_DELETIONS_PER_ROUND]
            targets = [self._directory.get(key) for key in keys]
            await self._delete([target for target in targets if target], self._is_orphan)
            for key in keys:
                self._closed.pop(key).set_result(None)
            if not self._closed:
                self._has_closed.clear()

    async def scan(self) -> NoReturn:
        while True:
            await asyncio.sleep(_SCAN_EVERY_S)
            self._close_lost()
            targets = self._directory.all()
            nodes = {target.node_id for target in targets} if self._leads() else set()
            dead = set(filter(self.is_dead, nodes))
            # A leader that was cut off itself until a moment ago needs time to hear the others.
            abandoned, self._suspects = dead & self._suspects, dead
            for node_id in sorted(abandoned):
                logger.warning("deleting the exclusive queues of node %d, which is gone", node_id)
            await self._delete([t for t in targets if t.node_id in abandoned], self._is_abandoned)
            orphans = [t for t in targets if self._is_orphan(t) and t.key not in self._closed]
            await self._delete(orphans, self._is_orphan)

    async def _delete(
        self, targets: list[TransientTarget], is_due: Callable[[TransientTarget], bool]
    ) -> None:
        """Stops at the first timeout. A later scan finds what is left."""

        async def work(remaining: Iterator[TransientTarget]) -> None:
            with suppress(ControllerUnavailable):
                for target in filter(self._directory.has, filter(is_due, remaining)):
                    name, revision = target.key, target.revision
                    command = DeleteObject(kind=QUEUE_KIND, name=name, revision=revision)
                    await self._cluster.controller.propose(command, timeout_ms=_PROPOSAL_MS)

        shared = iter(targets)
        async with TaskGroup("transient deletions") as tasks:
            for number in range(min(_DELETIONS_AT_ONCE, len(targets))):
                tasks.start(work(shared), name=str(number))

    def _leads(self) -> bool:
        return self._cluster.controller.leader_node == self._cluster.node_id

    def _is_orphan(self, target: TransientTarget) -> bool:
        return target.node_id == self._cluster.node_id and target.token not in self._held_tokens

    def _is_abandoned(self, target: TransientTarget) -> bool:
        return self._leads() and self.is_dead(target.node_id)
