"""Creates, alters, deletes, moves and describes subscriptions, through any node.

The catalog stores the settings of a subscription, and each partition its position. A call therefore
changes the catalog first, and then asks the leader of each partition (views.py).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from cluster import features
from cluster.controller import commands as c
from node.base.accounts import total_account
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, ignoring
from node.base.rpc.fan_out import ask_all, ask_each
from node.base.rpc.field_masks import merged, refuse_others, refuse_unknown_fields
from node.delivery.kafka_groups.locator import subscription_members
from node.delivery.queue.pauses import QueuePauses
from node.delivery.subscriptions.consumers import subscription_of
from node.delivery.subscriptions.other_readers import OtherReaders
from node.delivery.subscriptions.partition_pages import chosen_partitions
from node.delivery.subscriptions.views import SubscriptionViews
from node.log.read.offsets import Offsets, check_start
from node.store.metadata.catalog_access import CatalogAccess, check_subscription_name
from node.store.metadata.first_subscription import with_default_start
from node.store.metadata.objects.group_records import belongs_to_group
from node.store.metadata.objects.group_refusals import refuse_active_group
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.public_rows import subscription_info
from node.store.metadata.read_only import id_in
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import subscription_settings as settings
from node.store.metadata.topics.declared_changes import (
    with_declared_changes,
    without_declared_paths,
)
from node.store.metadata.topics.delivery_controls import (
    CONTROL_FIELDS,
    drop_former_pause_end,
    pause_end_ms,
)
from node.store.metadata.topics.model import ClosedTopic, Subscription, SubscriptionKind, Topic
from node.store.replica.progress import progress_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import (
    TIME_BY_APPENDED,
    TIME_BY_CREATED,
    PartitionPosition,
    StartPosition,
)

logger = logging.getLogger(__name__)

DESCRIBE_S = 2.0  # as with topics: one partition without a leader must not hide the others
FORGET_S = 2.0


@dataclass(eq=False)
class AdminSubscriptions:
    access: CatalogAccess
    router: PartitionRouter
    offsets: Offsets
    views: SubscriptionViews
    pauses: QueuePauses
    other_readers: OtherReaders

    # --- create ----------------------------------------------------------------------------------

    async def create_subscription(
        self, request: pb.CreateSubscriptionRequest, call: Call
    ) -> pb.CreateSubscriptionResponse:
        """Creates a subscription. A repeat continues where the first attempt stopped, because
        the position of each partition is set once."""
        # Its consecutive writes can take longer than a call without a deadline usually gets.
        slowness_s = self.router.write_deadline(0).left_s()
        deadline = Deadline.of(call, wait_ms=round(slowness_s * 1000))
        check_subscription_name(request.name)
        settings.check(request.config, topic=request.topic)
        settings.refuse_declared_fields(request.config, pb.SubscriptionConfig())
        await self._enable_stream_controls(request.config.kind, request.config)
        if request.HasField("start"):
            check_start("start", request.start)
        topic = await self.access.topic(request.topic, None, deadline)
        row = self.access.catalog.subscription_by_name(topic.number, request.name)
        config = settings.with_stored_filter(request.config, row.settings if row else b"")
        reply = await self._create(topic, request, config, deadline)
        row = self.access.catalog.subscription_by_name(topic.number, request.name)
        if row is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"{request.name} was deleted meanwhile")
        _refuse_other_settings(row, config)
        await self.begin(topic, row, deadline)
        return pb.CreateSubscriptionResponse(
            subscription=self._info(topic, row), already_existed=reply is None
        )

    async def begin(self, topic: Topic, row: Subscription, deadline: Deadline) -> None:
        """Sets a subscription's first position in every partition that has none yet."""
        topic = self.access.catalog.topic(topic.number) or topic  # It may have grown meanwhile.
        # The start comes from the catalog, so that a repeat cannot choose another.
        start = StartPosition.FromString(row.start)
        kind = pb.SubscriptionConfig(kind=pb.SubscriptionKind.Name(row.kind))
        begin = pb.CreateSubscriptionRequest(name=row.subscription_id, config=kind, start=start)
        answers = await self.router.ask_all(topic.group_ids, self.views.begin, begin, deadline)
        for answer in answers:
            if isinstance(answer, RequestRefused):
                raise RequestRefused(
                    "OUTCOME_UNKNOWN",
                    f"{row.name} is created, but not in every partition: {answer}",
                    retriable=True,
                ) from answer

    async def _create(
        self,
        topic: Topic,
        request: pb.CreateSubscriptionRequest,
        config: pb.SubscriptionConfig,
        deadline: Deadline,
    ) -> t.SubscriptionCreated | None:
        """Adds the row to the catalog. Returns None if it exists already, with any settings."""
        if self.access.catalog.subscription_by_name(topic.number, request.name) is not None:
            return None
        # A partition that refused the start later would be left without the subscription.
        start = with_default_start(self.access.catalog, topic, request.start)
        if start.offset:
            queries = [pb.OffsetQuery(partition=n, start=start) for n in range(topic.partitions)]
            await self.offsets.resolve(topic, queries, deadline)
        command = t.CreateSubscription(
            topic_id=topic.topic_id,
            name=request.name,
            kind=SubscriptionKind(request.config.kind),
            settings=settings.stored(config),
            start=start.SerializeToString(),
        )
        with ignoring("ALREADY_EXISTS"):
            reply = await self.access.command(lambda: command, t.SubscriptionCreated, deadline)
            return None if reply.already_existed else reply
        return None

    # --- alter, delete ---------------------------------------------------------------------------

    async def alter_subscription(
        self, request: pb.AlterSubscriptionRequest, call: Call
    ) -> pb.AlterSubscriptionResponse:
        deadline = Deadline.of(call)
        topic, row = await self._find_alterable(request, deadline)
        had_pause = _has_pause(row)
        await self.access.command(
            lambda: self.alter_command(row.subscription_id, request),
            t.SubscriptionAltered,
            deadline,
        )
        row = self._row(row.subscription_id)
        if had_pause or _has_pause(row):
            await self.pauses.spread()
        return pb.AlterSubscriptionResponse(subscription=self._info(topic, row))

    async def planned_subscription(
        self, request: pb.AlterSubscriptionRequest, call: Call
    ) -> Subscription:
        """Checks a request, and returns the subscription with the settings that it would store."""
        _, row = await self._find_alterable(request, Deadline.of(call))
        return replace(row, settings=self.alter_command(row.subscription_id, request).settings)

    async def _find_alterable(
        self, request: pb.AlterSubscriptionRequest, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        refuse_unknown_fields(request.config, "config")
        topic, row = await subscription_of(self.access, request, deadline)
        current = settings.with_defaults(row.kind, row.settings)
        if (mask := without_declared_paths(request.update_mask)) is not None:
            settings.refuse_declared_fields(merged(current, request.config, mask), current)
        await self._enable_stream_controls(row.kind, request.config)
        await self.other_readers.check_settings(topic, row, request.config, deadline)
        return topic, row

    async def _enable_stream_controls(self, kind: int, config: pb.SubscriptionConfig) -> None:
        """Raises RequestRefused while a node would ignore these settings of a stream."""
        has_controls = pause_end_ms(config) or any(map(config.HasField, settings.FAILURE_FIELDS))
        if has_controls and kind == SubscriptionKind.STREAM:
            await self.router.ensure_cluster_version(features.STREAM_FAILURES)

    def alter_command(
        self, subscription_id: str, request: pb.AlterSubscriptionRequest
    ) -> t.AlterSubscription:
        """Raises RequestRefused SUBSCRIPTION_NOT_FOUND, BAD_CONFIG, BAD_REQUEST,
        FEATURE_NOT_ENABLED."""
        row = self._row(subscription_id)
        old = pb.SubscriptionConfig(kind=pb.SubscriptionKind.Name(row.kind))
        old.MergeFromString(row.settings)
        topic = self.access.catalog.topic(row.topic)
        partitions = 1 if topic is None else topic.partitions
        new = with_declared_changes(old, request.config, request.update_mask, partitions=partitions)
        given = [field.name for field, _ in request.config.ListFields()]
        drop_former_pause_end(new, request.update_mask.paths or given)
        if new.kind != old.kind:
            raise settings.bad_config("config.kind", "is fixed at creation")
        for name in ("ordered_by_key", "message_groups"):
            if getattr(new, name) != getattr(old, name):
                raise settings.bad_config(f"config.{name}", "is fixed at creation")
        settings.check(new, topic=request.topic)
        return t.AlterSubscription(
            subscription_id=subscription_id,
            settings_version=row.settings_version,
            settings=settings.stored(settings.with_stored_filter(new, row.settings)),
        )

    def _info(self, topic: Topic, row: Subscription) -> pb.SubscriptionInfo:
        return subscription_info(self.access.catalog, topic, row, self.router.wall_ms())

    def _row(self, subscription_id: str) -> Subscription:
        row = self.access.catalog.subscription_by_id(subscription_id)
        if row is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"{subscription_id} was deleted")
        return row

    async def delete_subscription(
        self,
        request: pb.DeleteSubscriptionRequest,
        call: Call,
        *,
        closed: tuple[ClosedTopic, ...] = (),
    ) -> pb.DeleteSubscriptionResponse:
        """Deletes a subscription. A partition that does not answer drops its position later
        (node/log/maintenance.py). Nobody can read it meanwhile, because ids are never reused."""
        deadline = Deadline.of(call)
        topic, row = await subscription_of(self.access, request, deadline)
        await self.delete_row(row.subscription_id, deadline, closed)
        forget = pb.DeleteSubscriptionRequest(name=row.subscription_id)
        within = Deadline(min(FORGET_S, deadline.left_s()))
        answers = await self.router.ask_all(topic.group_ids, self.views.forget, forget, within)
        for answer in answers:
            if isinstance(answer, RequestRefused):
                logger.info(
                    "a position of the deleted subscription %s is left: %s",
                    row.subscription_id,
                    answer,
                )
        return pb.DeleteSubscriptionResponse(subscription_id=row.subscription_id)

    async def delete_row(
        self, subscription_id: str, deadline: Deadline, closed: tuple[ClosedTopic, ...] = ()
    ) -> None:
        """Removes a subscription from the catalog, without telling its partitions."""
        command = t.DeleteSubscription(subscription_id=subscription_id, closed=closed)
        # It existed just now, so an attempt whose answer was lost has deleted it.
        with ignoring("SUBSCRIPTION_NOT_FOUND"):
            await self.access.command(lambda: command, c.Done, deadline)

    # --- seek, purge -----------------------------------------------------------------------------

    async def seek(self, request: pb.SeekRequest, call: Call) -> pb.SeekResponse:
        """Resolves the target of every partition, and then moves them. Raises RequestRefused,
        with OUTCOME_UNKNOWN if only some were moved. A repeat then moves the others."""
        deadline = Deadline.of(call)
        topic, row, _, results = await self.seek_targets(request, call)

        async def ask(result: pb.OffsetResult) -> PartitionPosition:
            seek = pb.SeekRequest(
                subscription=row.subscription_id, start=StartPosition(offset=result.offset)
            )
            group_id = topic.group_ids[result.partition]
            return await self.router.ask(group_id, self.views.seek, seek, deadline)

        # Added partitions wait for the older ones, which must therefore have moved back first.
        answers: dict[int, PartitionPosition | RequestRefused] = {}
        partition_counts = [
            topic.initial_partitions,
            *(growth.partitions for growth in topic.growths),
        ]
        for count in partition_counts:
            stage = [
                one for one in results if one.partition < count and one.partition not in answers
            ]
            moved = await ask_all(stage, ask)
            answers.update(zip((one.partition for one in stage), moved, strict=True))
        positions = _moved(row, [answers[result.partition] for result in results])
        return pb.SeekResponse(positions=positions)

    async def seek_targets(
        self, request: pb.SeekRequest, call: Call
    ) -> tuple[Topic, Subscription, dict[int, StartPosition], Sequence[pb.OffsetResult]]:
        """Returns the requested start of each partition, and the offsets that these mean now."""
        deadline = Deadline.of(call)
        topic, row = await subscription_of(self.access, request, deadline)
        await refuse_active_group(self.access, topic, row, or_share_group=True)
        queries = _seek_queries(request, topic)
        # Kafka's tools and clients compare a time with the timestamps of the records.
        is_kafka = belongs_to_group(self.access.catalog, topic, row)
        by = TIME_BY_CREATED if is_kafka else TIME_BY_APPENDED
        results = await self.offsets.resolve(topic, queries, deadline, by)
        last = max(query.partition for query in queries)
        topic = await self.router.with_partition(topic, last, deadline)
        return topic, row, {query.partition: query.start for query in queries}, results

    async def count_passed(
        self, info: pb.SubscriptionInfo, ends: Mapping[int, int], call: Call
    ) -> int:
        """Counts the stored records between a subscription's positions and these offsets."""
        deadline = Deadline.of(call)
        topic = self.access.topic_here(info.topic, info.topic_id)

        async def count(partition: int) -> int:
            start = StartPosition(offset=ends[partition])
            seek = pb.SeekRequest(subscription=info.subscription_id, start=start)
            group_id = topic.group_ids[partition]
            return (await self.router.ask(group_id, self.views.count_passed, seek, deadline)).value

        return sum(await ask_each(list(ends), count))

    async def purge(self, request: pb.PurgeRequest, call: Call) -> pb.PurgeResponse:
        """Moves the subscription past all records that are stored now. It fails as `seek` does."""
        deadline = Deadline.of(call)
        topic, row = await subscription_of(self.access, request, deadline)
        # A caller that keeps the sessions, as SQS does, means to purge a queue that is in use.
        await refuse_active_group(self.access, topic, row, or_share_group=not request.keep_sessions)
        chosen = list(dict.fromkeys(request.partitions)) or range(topic.partitions)
        group_ids = [self.router.group_id(topic, partition) for partition in chosen]
        purge = pb.PurgeRequest(
            subscription=row.subscription_id,
            keep_sessions=request.keep_sessions,
            consent=request.consent,
        )
        answers = await self.router.ask_all(group_ids, self.views.purge, purge, deadline)
        purged = _moved(row, answers)
        return pb.PurgeResponse(purged_records=sum(answer.purged_records for answer in purged))

    # --- describe, list --------------------------------------------------------------------------

    async def describe_subscription(
        self, request: pb.DescribeSubscriptionRequest, call: Call
    ) -> pb.DescribeSubscriptionResponse:
        deadline = Deadline.of(call)
        topic, row = await subscription_of(self.access, request, deadline)
        within = Deadline(min(DESCRIBE_S, deadline.left_s()))
        wanted = pb.DescribeSubscriptionRequest(name=row.subscription_id, refresh=request.refresh)
        chosen = chosen_partitions(topic, request.partitions)
        group_ids = [topic.group_ids[partition] for partition in chosen]
        answers = await self.router.ask_all(group_ids, self.views.describe, wanted, within)
        members = await subscription_members(self.router, topic, row)
        owners = {n: member.member_id for member, partitions in members for n in partitions}
        partitions = []
        for partition, answer in zip(chosen, answers, strict=True):
            if isinstance(answer, RequestRefused) and request.accept_stale:
                stale = self._local_progress(topic.group_ids[partition], row)
                if stale is not None:
                    answer = stale
            if isinstance(answer, RequestRefused):
                answer = pb.SubscriptionPartition(partition=partition, error=answer.error)
            elif partition in owners:
                answer.session_id = owners[partition]
            partitions.append(answer)
        return pb.DescribeSubscriptionResponse(
            subscription=self._info(topic, row),
            partitions=partitions,
            account=total_account(partitions),
        )

    def _local_progress(self, group_id: int, row: Subscription) -> pb.SubscriptionPartition | None:
        """Describes a queue from this node's replica, if it has one. That may lag its leader."""
        local = self.router.local(group_id)
        if not local:
            return None
        known_id = id_in(local.store.machine, row)
        return progress_of(local, known_id) if local.store.machine.queues.get(known_id) else None


def _has_pause(row: Subscription) -> bool:
    return pause_end_ms(pb.SubscriptionConfig.FromString(row.settings)) > 0


def _seek_queries(request: pb.SeekRequest, topic: Topic) -> list[pb.OffsetQuery]:
    """Returns a query for each partition's target. Raises RequestRefused."""
    if request.HasField("start"):
        check_start("start", request.start)
    wanted = request.partitions or [pb.SeekPartition(partition=n) for n in range(topic.partitions)]
    starts: dict[int, StartPosition] = {}
    for number, target in enumerate(wanted):
        field = f"partitions[{number}]"
        if target.partition in starts:
            raise bad_request(field, f"partition {target.partition} is named twice")
        if target.HasField("start"):
            check_start(f"{field}.start", target.start)
        elif not request.HasField("start"):
            raise bad_request("start", "is required unless each partition has one of its own")
        starts[target.partition] = target.start if target.HasField("start") else request.start
    return [pb.OffsetQuery(partition=n, start=start) for n, start in starts.items()]


def _moved[R](row: Subscription, answers: list[R | RequestRefused]) -> list[R]:
    """Returns the answers if all partitions were moved. Raises RequestRefused otherwise, with
    OUTCOME_UNKNOWN if some were or may have been."""
    moved = [answer for answer in answers if not isinstance(answer, RequestRefused)]
    refusals = [answer for answer in answers if isinstance(answer, RequestRefused)]
    if not refusals:
        return moved
    if not moved and all(refused.error.outcome_known for refused in refusals):
        raise refusals[0]
    text = f"{row.name} was moved in {len(moved)} of {len(answers)} partitions: {refusals[0]}"
    raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from refusals[0]


def _refuse_other_settings(row: Subscription, config: pb.SubscriptionConfig) -> None:
    """Raises RequestRefused ALREADY_EXISTS unless the subscription has the requested settings."""
    there = _comparable(settings.with_defaults(row.kind, row.settings))
    asked = _comparable(settings.with_defaults(config.kind, settings.stored(config)))
    refuse_others(f"subscription {row.name}", asked=asked, there=there)


def _comparable(config: pb.SubscriptionConfig) -> pb.SubscriptionConfig:
    """Normalizes settings. Some clients send empty values that others omit, and topics may be
    named without their namespace. An operator's pause or rate limit must not fail a declaration."""
    for field, value in config.ListFields():
        if not value or field.name in CONTROL_FIELDS:
            config.ClearField(field.name)
    if config.dead_letter_topic:
        config.dead_letter_topic = full_name(config.dead_letter_topic)
    return config
