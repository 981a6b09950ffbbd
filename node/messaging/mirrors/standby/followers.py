"""Starts and stops the followers (follower.py) that copy the logs of another quorumq cluster.

A node has one task for each such mirror, which holds the link to the source. That task runs a
follower for each of the mirror's Raft groups that this node leads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from functools import partial
from typing import Any

from cluster.tasks import TaskGroup
from node.base.background.timing import QUICK_RETRY_S
from node.messaging.mirrors.context import until
from node.messaging.mirrors.places import CopiedPlaces
from node.messaging.mirrors.progress import Progress
from node.messaging.mirrors.run import MirrorRun, MirrorTools
from node.messaging.mirrors.standby.follower import Follower, Following, PartitionFollower
from node.messaging.mirrors.standby.link import Connect, SourceLink
from node.messaging.mirrors.standby.shared_follower import SharedFollower
from node.messaging.mirrors.standby.undo_logs import UndoLogTruncator
from node.store.metadata.mirrors.model import FOLLOWING_PHASES, StoredMirror
from node.store.replica.shared_store import SharedStore
from node.v1.mirror_feed_pb2 import StandbyPosition

_Work = dict[Hashable, Callable[[], Coroutine[Any, Any, None]]]  # the tasks that should run, by key
_REVIEWED_TASKS_PER_S = 10_000  # Each review visits all of them, so many need longer pauses.


class Followers:
    """Derives its tasks from the catalog and the leaderships, so nothing has to be handed over."""

    def __init__(self, tools: MirrorTools, places: CopiedPlaces, connect: Connect) -> None:
        self._tools = tools
        self._context = context = tools.context
        self._places = places
        self._connect = connect
        self._truncator = UndoLogTruncator(context)
        self._elections = 0  # a count, to detect changes of leaders
        self._latest: dict[int, dict[int, Progress]] = {}  # by mirror; see Following
        self._listeners: list[Callable[[], None]] = []
        context.catalog_listeners.append(self._notify)
        context.cluster.watch_leaders(self._leader_changed)
        context.tasks.start(
            self._keep_running(self._mirror_tasks, self._positions), name="followers"
        )

    def _leader_changed(self, _group_id: int) -> None:
        self._elections += 1
        self._notify()

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()

    async def _keep_running(self, wanted: Callable[[], _Work], stamp: Callable[[], object]) -> None:
        """Keeps one task for each key that is wanted, and asks again when `stamp` has changed."""
        running: dict[Hashable, asyncio.Task[None]] = {}

        def has_changed() -> bool:
            return stamp() != seen

        async with TaskGroup("followers") as tasks:
            while True:
                seen = stamp()
                work = wanted()
                for key in [key for key in running if key not in work]:
                    running.pop(key).cancel()
                for key, start in work.items():
                    if key not in running:
                        running[key] = tasks.start(start(), name=f"follower {key}")
                await until(self._listeners, has_changed, None)
                await asyncio.sleep(QUICK_RETRY_S + len(running) / _REVIEWED_TASKS_PER_S)

    def _positions(self) -> list[tuple[int, int, int]]:
        return [
            (row.number, row.revision, row.step) for row in self._context.catalog.mirrors.values()
        ]

    def _mirror_tasks(self) -> _Work:
        """Returns a task for each mirror of a quorumq source, and forgets the progress of
        others."""
        work: _Work = {}
        latest = self._latest
        self._latest = {}
        for row in self._context.catalog.mirrors.values():
            is_following = row.phase in FOLLOWING_PHASES and not self._context.is_inherited(row)
            if row.peer_cluster_id and is_following:
                self._latest[row.number] = latest.get(row.number, {})
                position = StandbyPosition.FromString(row.position)
                is_final = position.final_revision == row.revision
                version = position.final_version if is_final else 0
                work[row.number, row.revision, version] = partial(self._serve, row, version)
        return work

    async def _serve(self, row: StoredMirror, final_version: int) -> None:
        run = MirrorRun(self._tools, row)
        catalog = self._context.catalog
        latest = self._latest.get(row.number, {})
        async with SourceLink(run, self._connect) as link:
            following = Following(run, link, self._places, final_version, latest)
            await self._keep_running(
                partial(self._follower_tasks, following),
                lambda: (self._elections, catalog.edits, run.current.topics),
            )

    def _follower_tasks(self, following: Following) -> _Work:
        """Returns a follower for each Raft group of the mirror that this node leads, and the task
        that truncates their undo logs."""
        catalog = self._context.catalog
        mirror = following.run.row.number
        work: _Work = {}
        for local in self._context.router.led():
            key = local.group_id, local.store.leader_term
            topic = catalog.topic(local.topic) if local.group is local.raft else None
            if isinstance(local.store, SharedStore):
                if catalog.shared_copies(mirror, local.partition, 1):
                    work[key] = partial(_follow, SharedFollower, following, local)
            elif topic is not None and topic.mirror == mirror and not topic.kept_until_ms:
                work[key] = partial(_follow, PartitionFollower, following, local, topic)
        work["undo logs"] = partial(self._truncator.serve, following.run, following.latest)
        for group_id in list(filter(catalog.is_group_deleted, following.latest)):
            del following.latest[group_id]
        return work


async def _follow(new_follower: Callable[..., Follower], *arguments: object) -> None:
    await new_follower(*arguments).run()
