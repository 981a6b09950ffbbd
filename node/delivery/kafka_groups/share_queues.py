"""Gives a Kafka share group one queue subscription on each topic that it reads.

The subscription's name is `group_key`, the escaped name of the group, and its settings follow from
the group's configs. `ShareQueues` writes it to the catalog. `ShareTopics` has that done when a
member subscribes, and then opens the queue in each partition.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import RETRY_S, every
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.delivery.kafka_groups.commits import Failure
from node.delivery.kafka_groups.configs import (
    DEAD_LETTER_CONFIG,
    GroupSettings,
    group_settings,
    reset_age_ms,
)
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.membership import TopicOpener
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.delivery.kafka_groups.offsets import find_subscription
from node.delivery.kafka_groups.share_group import ShareGroupMachine
from node.delivery.kafka_groups.terms import STEP_S
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import subscription_settings
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.messaging_pb2 import StartPosition

logger = logging.getLogger(__name__)

# Each of these group configs decides a setting of the group's queues.
QUEUE_CONFIGS = {
    "share.record.lock.duration.ms": "lease_ms",
    "share.delivery.count.limit": "failed_attempts_max",
    "share.partition.max.record.locks": "leased_records_max",
    DEAD_LETTER_CONFIG: "dead_letter_topic",
}

# A partition without a leader delays a heartbeat by this much, and gets its queue later.
_PROBE_TIMEOUT_S = 1.0


class QueueAdmin(Protocol):
    """The methods of AdminSubscriptions that share groups use. Importing it would be circular."""

    async def begin(self, topic: Topic, row: Subscription, deadline: Deadline) -> None: ...

    def alter_command(
        self, subscription_id: str, request: admin.AlterSubscriptionRequest
    ) -> t.AlterSubscription: ...

    async def seek(self, request: admin.SeekRequest, call: Call) -> admin.SeekResponse: ...

    async def describe_subscription(
        self, request: admin.DescribeSubscriptionRequest, call: Call
    ) -> admin.DescribeSubscriptionResponse: ...


@dataclass(eq=False, repr=False)
class ShareQueues:
    """Creates and configures the queues. A queue that exists already keeps its own settings, until
    a group config changes them.

    `admit_target` takes a group's key and a topic, and raises RequestRefused unless the group's
    dead-letter topic may get records of that topic.
    """

    _access: CatalogAccess
    _subscriptions: QueueAdmin
    _wall_ms: Callable[[], int]
    _admit_target: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self._catalog = self._access.catalog
        self._find = partial(find_subscription, self._catalog, kind=SubscriptionKind.QUEUE)
        # This opens a queue in each partition that lacks it.
        self.begin = self._subscriptions.begin

    async def ensure(
        self, group_key: str, topic_name: str, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Creates the queue if it is missing. Raises GroupRefused if a stream has its name."""
        topic = self._access.topic_here(topic_name, None)
        if self._catalog.subscription_by_name(topic.number, group_key) is None:
            await self._create(group_key, topic, deadline)
        if (found := self._find(group_key, topic_name)) is None:
            text = (
                f"subscription {group_key} of {topic_name} is a stream, "
                "and a share group needs a queue"
            )
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL, text)
        return found

    async def configure(
        self, group_key: str, topic_name: str, configs: Collection[str], deadline: Deadline
    ) -> None:
        """Gives the queue, if there is one, the present values of these group configs."""

        def build_command() -> t.AlterSubscription:
            if (found := self._find(group_key, topic_name)) is None:
                raise RequestRefused(
                    "SUBSCRIPTION_NOT_FOUND", f"{topic_name} has no queue {group_key}"
                )
            config = self._config(group_key, topic_name)
            request = admin.AlterSubscriptionRequest(topic=topic_name, config=config)
            request.update_mask.paths.extend(QUEUE_CONFIGS[config_name] for config_name in configs)
            _, subscription = found
            return self._subscriptions.alter_command(subscription.subscription_id, request)

        with ignoring("SUBSCRIPTION_NOT_FOUND"):
            await self._access.command(build_command, t.SubscriptionAltered, deadline)

    async def _create(self, group_key: str, topic: Topic, deadline: Deadline) -> None:
        # The settings of each attempt, since a retry builds the command again.
        attempted: list[GroupSettings] = []

        def build_command() -> t.CreateSubscription:
            settings = group_settings(self._catalog, group_key)
            attempted.append(settings)
            return t.CreateSubscription(
                topic_id=topic.topic_id,
                name=group_key,
                kind=SubscriptionKind.QUEUE,
                settings=subscription_settings.stored(self._config(group_key, topic.name)),
                start=self._start_position(settings.share_auto_offset_reset).SerializeToString(),
            )

        with ignoring("ALREADY_EXISTS"):
            await self._access.command(build_command, t.SubscriptionCreated, deadline)
            logger.info("created subscription %s of %s for a share group", group_key, topic.name)
            # A concurrent change of the configs may have found no queue to update.
            if attempted[-1] != group_settings(self._catalog, group_key):
                await self.configure(group_key, topic.name, QUEUE_CONFIGS, deadline)

    def _config(self, group_key: str, topic_name: str) -> admin.SubscriptionConfig:
        """Returns the queue's config, without a dead-letter topic that is not permitted.

        Refusing the queue instead would let anybody block a group by configuring its name first.
        """
        config = queue_config(group_settings(self._catalog, group_key), topic_name)
        if config.dead_letter_topic:
            try:
                self._admit_target(group_key, topic_name)
            except RequestRefused as refused:
                text = "the dead-letter topic of share group %s does not apply to %s: %s"
                logger.warning(text, group_key, topic_name, refused)
                config.ClearField("dead_letter_topic")
        return config

    def _start_position(self, strategy: str) -> StartPosition:
        """Returns where a new queue starts, given the value of `share.auto.offset.reset`."""
        if (age_ms := reset_age_ms(strategy)) is not None:
            return StartPosition(time_ms=max(0, self._wall_ms() - age_ms))
        return StartPosition(earliest={}) if strategy == "earliest" else StartPosition(latest={})


def queue_config(settings: GroupSettings, topic_name: str) -> admin.SubscriptionConfig:
    """As in Kafka, every delivery counts, and a released record is available at once."""
    config = admin.SubscriptionConfig(
        kind=admin.SUBSCRIPTION_KIND_QUEUE,
        lease_ms=settings.share_record_lock_duration_ms,
        failed_attempts_max=settings.share_delivery_count_limit,
        leased_records_max=settings.share_partition_max_record_locks,
        count_every_delivery=True,
        retry_delay_ms=0,
    )
    # A group that reads its own dead letters must not receive them forever.
    if settings.errors_deadletterqueue_topic_name not in ("", topic_name):
        config.dead_letter_topic = settings.errors_deadletterqueue_topic_name
    return config


class ShareTopics(TopicOpener):
    """Opens the topics of share groups. Their queues may have other consumers too."""

    def __init__(self, catalog: TopicCatalog, queues: ShareQueues, tasks: TaskGroup) -> None:
        super().__init__(catalog, SubscriptionKind.QUEUE)
        self._queues = queues
        self._tasks = tasks
        self._incomplete: set[str] = set()  # the queues that a task is still opening

    async def open(
        self, group: HostedGroup, topics: Sequence[str]
    ) -> tuple[dict[str, str], dict[str, Failure]]:
        """Returns the subscription ids of the opened topics, and the failures of the others."""
        new_topics = [name for name in topics if self._lacks_subscription(group.key, name)]
        if new_topics:
            # This raises if the group has another type.
            group.machine_of(ShareGroupMachine, GroupError.GROUP_ID_NOT_FOUND)
            # The group's record comes first, so that changes of its configs and its deletion find
            # every queue, even if this coordinator stops here.
            group.use(new_topics)
            await group.save(Deadline(STEP_S))
        return await super().open(group, topics)

    def _lacks_subscription(self, group_key: str, topic_name: str) -> bool:
        topic = self.catalog.topic_by_name(topic_name)
        return (
            topic is not None and self.catalog.subscription_by_name(topic.number, group_key) is None
        )

    async def _open_topic(self, key: str, name: str, deadline: Deadline) -> str:
        """Returns the queue's id. Partitions that do not answer are retried in the background."""
        topic, subscription = await self._queues.ensure(key, name, deadline)
        if subscription.subscription_id in self._incomplete:
            return subscription.subscription_id
        try:
            await self._queues.begin(topic, subscription, Deadline(_PROBE_TIMEOUT_S))
        except RequestRefused:
            with suppress(TaskGroupClosing):
                self._tasks.start(
                    self._open_remaining_partitions(topic, subscription),
                    name="open a share group's queue",
                )
                self._incomplete.add(subscription.subscription_id)
        return subscription.subscription_id

    async def _open_remaining_partitions(self, topic: Topic, subscription: Subscription) -> None:
        """Retries until every partition has the queue, or the subscription is deleted."""
        async for _ in every(RETRY_S):
            with suppress(RequestRefused):
                if self.catalog.subscription_by_id(subscription.subscription_id) is not None:
                    await self._queues.begin(topic, subscription, Deadline(HOLD_S))
                break
        self._incomplete.discard(subscription.subscription_id)
