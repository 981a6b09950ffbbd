"""Prepares the queues of a share group when its members subscribe to topics."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import RETRY_S, every
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups.commits import Failure
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.delivery.kafka_groups.share_group import ShareGroupMachine
from node.delivery.kafka_groups.share_queues import ShareQueues, share_queue
from node.delivery.kafka_groups.term import STEP_S
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Subscription, Topic

# A partition without a leader delays a heartbeat by this much, and gets its queue later.
_PROBE_S = 1.0


class ShareTopics:
    """Is the TopicOpener of share groups. Their queues may have other consumers too."""

    def __init__(self, catalog: TopicCatalog, queues: ShareQueues, tasks: TaskGroup) -> None:
        self._catalog = catalog
        self._queues = queues
        self._tasks = tasks
        self._incomplete: set[str] = set()  # the queues that a task is still opening

    def unopened(self, group: HostedGroup, topics: Sequence[str]) -> list[str]:
        def is_open(name: str) -> bool:
            found = share_queue(self._catalog, group.key, name)
            return found is not None and found[1].subscription_id == group.opened.get(name)

        return [name for name in topics if self._catalog.topic_by_name(name) and not is_open(name)]

    async def open(
        self, group: HostedGroup, topics: Sequence[str]
    ) -> tuple[dict[str, str], dict[str, Failure]]:
        """Raises RequestRefused if a retry may help."""
        deadline = Deadline(STEP_S)

        async def open_topic(name: str) -> str | Failure:
            try:
                topic, row = await self._queues.ensure(group.key, name, deadline)
            except (GroupRefused, RequestRefused) as refused:
                if isinstance(refused, RequestRefused) and refused.reason != "QUOTA":
                    raise
                return refused
            await self._begin(topic, row)
            return row.subscription_id

        if new := [name for name in topics if self._lacks_subscription(group.key, name)]:
            # The group's record comes first, so that changes of its configs and its deletion find
            # every queue, even if this coordinator stops here.
            group.machine_of(ShareGroupMachine, GroupError.GROUP_ID_NOT_FOUND)
            group.use(new)
            await group.save(deadline)
        answers = dict(zip(topics, await ask_each(topics, open_topic), strict=True))
        opened = {name: one for name, one in answers.items() if isinstance(one, str)}
        return opened, {name: one for name, one in answers.items() if not isinstance(one, str)}

    def _lacks_subscription(self, key: str, name: str) -> bool:
        topic = self._catalog.topic_by_name(name)
        return topic is not None and self._catalog.subscription_by_name(topic.number, key) is None

    async def _begin(self, topic: Topic, row: Subscription) -> None:
        if row.subscription_id in self._incomplete:
            return
        try:
            await self._queues.begin(topic, row, Deadline(_PROBE_S))
        except RequestRefused:
            with suppress(TaskGroupClosing):
                self._tasks.start(self._complete(topic, row), name="open a share group's queue")
                self._incomplete.add(row.subscription_id)

    async def _complete(self, topic: Topic, row: Subscription) -> None:
        async for _ in every(RETRY_S):
            with suppress(RequestRefused):
                if self._catalog.subscription_by_id(row.subscription_id) is not None:
                    await self._queues.begin(topic, row, Deadline(HOLD_S))
                break
        self._incomplete.discard(row.subscription_id)
