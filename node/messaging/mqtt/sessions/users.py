"""Records the owner of each persistent MQTT session in the catalog, and deletes a user's sessions.

A session's partition decides who owns it. The catalog repeats that in an attribute of the queue.
A session from before features.SESSION_USERS gets the attribute when its client returns, or when
any user is deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.rpc.fan_out import AT_ONCE_MAX, for_each
from node.messaging.mqtt.sessions.names import SESSION_PREFIX, client_id_of, owner_attribute
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.replicated.views import BrokerCall
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_live
from node.store.metadata.listing import scan_queue_keys
from node.store.metadata.routing.filter_index import OWNER_ATTRIBUTE
from node.store.metadata.topics.model import namespace_of

_RECORDING_MAX = 8  # All clients return at once after an upgrade.


@dataclass(eq=False, repr=False)
class UserSessions:
    """Finds the sessions of a user. `ask_owner` asks a session's leader who owns it. The coroutines
    raise RequestRefused."""

    catalog: TopicCatalog
    declarations: QueueDeclarations
    ask_owner: Callable[[NamedQueue], Awaitable[str]]
    delete: Callable[[NamedQueue], Awaitable[None]]
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._recording = KeyedTasks(self.tasks, "record session owner")
        self._slots = asyncio.Semaphore(_RECORDING_MAX)

    def note_owner(self, queue: NamedQueue, owner: str) -> None:
        """Corrects the attribute in the background, so that resuming needs no controller."""
        if queue.attributes.get(OWNER_ATTRIBUTE) != owner_attribute(owner):
            self._recording.start((queue.subscription_id, owner), self._try_record, queue, owner)

    async def delete_all(self, user: str) -> int:
        """Deletes a user's sessions and returns their number. The user must already be unable to
        create more."""
        deleted = 0

        async def visit(key: str) -> None:
            nonlocal deleted
            await asyncio.sleep(0)  # A session of another user needs no request.
            with ignoring("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND"):
                queue = self._live_session(key)
                if queue is not None and await self._belongs_to(queue, user):
                    await self.delete(queue)
                    deleted += 1

        index = self.catalog.filters
        await for_each(index.sessions_of(user), visit, AT_ONCE_MAX)
        # The index lacks sessions without a recorded owner. If there may be any, visit all.
        recorded = index.count_sessions(None)
        keys = await self._all_keys()
        if not recorded == len(keys) == index.count_sessions(None):
            await for_each(keys, visit, AT_ONCE_MAX)
        return deleted

    async def _all_keys(self) -> list[str]:
        catalog = self.catalog
        namespaces = {*catalog.shared.namespaces(), *map(namespace_of, catalog.sorted_names())}
        prefixes = [f"{namespace}/{SESSION_PREFIX}" for namespace in sorted(namespaces)]
        return [key async for key in scan_queue_keys(catalog, prefixes)]

    def _live_session(self, key: str) -> NamedQueue | None:
        """Returns the session's queue, or None for a restored or mirrored copy. A copy is not the
        user's, even if its owner has the same name."""
        queue = self.declarations.directory.get(key)
        if queue is None or client_id_of(queue) is None:
            return None
        topic = self.catalog.topic_by_id(queue.topic_id)
        return queue if is_live(self.catalog, topic) else None

    async def _belongs_to(self, queue: NamedQueue, user: str) -> bool:
        if OWNER_ATTRIBUTE in queue.attributes:
            return queue.attributes[OWNER_ATTRIBUTE] == owner_attribute(user)
        owner = await self.ask_owner(queue)
        if owner != user:
            await self._record(queue, owner)
        return owner == user

    async def _try_record(self, queue: NamedQueue, owner: str) -> None:
        async with self._slots:
            with suppress(RequestRefused):  # The next connection tries again.
                await self._record(queue, owner)

    async def _record(self, queue: NamedQueue, owner: str) -> None:
        def derive(old: bytes) -> bytes:  # A user may have taken an anonymous session meanwhile.
            return old if old and not owner else owner_attribute(owner)

        await self.declarations.set_attribute(queue, OWNER_ATTRIBUTE, derive, BrokerCall())
