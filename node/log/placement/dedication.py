"""Starts the moves of shared topics to groups of their own; store/shared/moves.py does the rest.

To *dedicate* a topic is to move it out of a shared Raft group. Its catalog row lists `founders`
until the new group is ready.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import islice

from cluster.api import Changes, Cluster
from cluster.controller.commands import Done
from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import QUICK_RETRY_S, SLOW_RETRY_S, poll_until, wait_at_most
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.log.placement.choice import shared_factors
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import topic_deleted
from node.store.metadata.policies.matching import MATCHED_PER_TURN, policies_of
from node.store.metadata.policies.topics import topic_factor
from node.store.metadata.public_reasons import public_reason
from node.store.metadata.read_only import read_only_state
from node.store.metadata.shared.commands import BeginMove
from node.store.metadata.shared.moving import exceeded_limit, refuse_move, staying_voters
from node.store.metadata.topics.commands import AlterTopic, TopicAltered
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.replication import pending_factor
from node.store.shared.move_space import claim_move_space
from quorumq.v1.admin_pb2 import TopicConfig

logger = logging.getLogger(__name__)

_POLICY_MOVE_S = 30.0
_FULL_DISK_RETRY_S = 30.0


def check_dedication(catalog: TopicCatalog, topic: Topic) -> None:
    """Raises RequestRefused if the topic is shared and could not be moved now."""
    if topic.is_shared and (refused := refuse_move(catalog, topic)) is not None:
        limit = exceeded_limit(catalog, topic)
        raise RequestRefused(public_reason(refused.reason), refused.message, limit=limit)


async def dedicate(
    cluster: Cluster, access: CatalogAccess, topic: Topic, deadline: Deadline
) -> Topic:
    """Returns the topic once it has Raft groups of its own. Raises RequestRefused."""
    catalog = access.catalog
    number = topic.number

    def current() -> Topic:
        if (found := catalog.topic(number)) is None:
            raise topic_deleted()
        return found

    def may_begin() -> bool:
        """Returns False while a voter is leaving the shared group."""
        host = catalog.host_group(topic.group_ids[0]) if current().is_shared else None
        return host is None or bool(staying_voters(host))

    def begin_command() -> BeginMove:
        check_dedication(catalog, current())
        if not may_begin():
            text = f"the replicas of the shared group of {topic.name} are being moved"
            raise RequestRefused("OPERATION_CONFLICT", text, retriable=True)
        return BeginMove(topic_id=topic.topic_id)

    if current().is_shared:
        _, final_factor = shared_factors(catalog)
        if pending_factor(current()) > final_factor:
            await access.command(lambda: _without_pending(current()), TopicAltered, deadline)
        await poll_until(may_begin, QUICK_RETRY_S, Deadline(deadline.left_s() / 2))
        if current().is_shared and (host := catalog.host_group(topic.group_ids[0])) is not None:
            check_dedication(catalog, current())
            await claim_move_space(cluster, topic, host)
        await access.command(begin_command, Done, deadline)
    if not await poll_until(lambda: not current().founders, QUICK_RETRY_S, deadline):
        text = (
            f"{topic.name} is moving to a Raft group of its own, which will finish by itself."
            " Repeat the request then"
        )
        raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True)
    return current()


def _without_pending(topic: Topic) -> AlterTopic:
    """Returns the command that clears the topic's pending replication factor. It is outdated if an
    operator has chosen a lower factor for the shared groups since the topic was created."""
    settings = TopicConfig.FromString(topic.settings)
    settings.ClearField("replication_factor")
    return AlterTopic(
        topic_id=topic.topic_id,
        settings_version=topic.settings_version,
        settings=settings.SerializeToString(deterministic=True),
    )


class PolicyMoves:
    """Moves the shared topics for which a policy demands more replicas than the shared groups have.

    It runs while this node leads the controller. PendingReplication then raises their factors.
    """

    def __init__(self, cluster: Cluster, access: CatalogAccess, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._access = access
        self._catalog = access.catalog
        self._woken = asyncio.Event()
        self._inputs: tuple[int, ...] = ()  # the catalog's values that last woke the search
        cluster.on_change(self._catalog_changed)
        tasks.start(while_leading(cluster.machine, self._run), name="policy moves")

    def _catalog_changed(self, changes: Changes) -> None:
        catalog = self._catalog
        inputs = catalog.policy_changes, catalog.shared.factor, *self._read_only_mirrors()
        if changes.nodes or inputs != self._inputs:
            self._inputs = inputs
            self._woken.set()

    def _read_only_mirrors(self) -> list[int]:
        """Returns the mirrors without their promotion steps, which would restart the search."""
        mirrors_and_steps = read_only_state(self._catalog)  # They alternate.
        return list(mirrors_and_steps[::2])

    async def _run(self) -> None:
        """Searches all shared topics again whenever a value that decides about moves changes."""
        catalog = self._catalog
        handled_state = None
        while True:
            self._woken.clear()
            _, factor = shared_factors(catalog)
            nodes = catalog.active_machine_count()
            state = catalog.policy_changes, factor, nodes, self._read_only_mirrors()
            if state != handled_state:
                try:
                    await self._move_due(factor, nodes)
                except RequestRefused as refused:
                    logger.warning("a shared topic lacks the replicas of its policy: %s", refused)
                    if refused.reason == "DISK_FULL":
                        await wait_at_most(_FULL_DISK_RETRY_S, self._woken.wait())
                        continue
                    if refused.reason != "QUOTA":  # A limit would refuse a prompt retry too.
                        await asyncio.sleep(SLOW_RETRY_S)
                        continue
                handled_state = state
            await self._woken.wait()

    async def _move_due(self, factor: int, nodes: int) -> None:
        """Moves the topics that need more replicas than `factor`, that of the shared groups."""
        catalog = self._catalog
        last_number = 0
        lack_of_space: RequestRefused | None = None
        policy_factors = (
            policy.settings.replication_factor for policy in policies_of(catalog).policies
        )
        if min(max(policy_factors, default=0), nodes) <= factor:
            return
        while topic_numbers := list(islice(catalog.shared.numbers(last_number), MATCHED_PER_TURN)):
            for topic in filter(None, map(catalog.topic, topic_numbers)):
                if not catalog.is_passive(topic.number) and topic_factor(catalog, topic) > factor:
                    lack_of_space = await self._move(topic) or lack_of_space
            last_number = topic_numbers[-1]
            await asyncio.sleep(0)
        if lack_of_space is not None:
            raise lack_of_space

    async def _move(self, topic: Topic) -> RequestRefused | None:
        """Returns a refusal for lack of space instead of raising it, as smaller topics may fit."""
        try:
            with ignoring("TOPIC_NOT_FOUND", "TOPIC_REPLACED"):
                await dedicate(self._cluster, self._access, topic, Deadline(_POLICY_MOVE_S))
        except RequestRefused as refused:
            if refused.reason != "DISK_FULL":
                raise
            return refused
        return None
