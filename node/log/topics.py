"""Creates, alters and deletes topics.

A topic is *dedicated* if each partition has its own Raft group, or *shared* if its only partition
lives in a group with many others. A topic that wants more replicas than the cluster has nodes
stores that *pending* factor, and gets it when nodes are added.

Some changes first *move* a shared topic to a group of its own; see `_needs_own_group`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import filterfalse

from cluster.api import Cluster
from cluster.controller import commands as c
from cluster.controller.model import OperationKind
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.rpc.field_masks import merged, refuse_others, refuse_unknown_fields
from node.log.partition_growth.driver import GrowthDriver
from node.log.placement.choice import (
    default_factor,
    is_placed_shared,
    shared_creation,
    shared_factors,
)
from node.log.placement.dedication import check_dedication, dedicate
from node.log.placement.lost_groups import replace_lost_groups
from node.log.placement.tiering import TieringChecks
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_access import CatalogAccess, full_limit
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.policies.matching import ResourceKind, Subject
from node.store.metadata.policies.subjects import named_subject
from node.store.metadata.policies.topics import policy_factor, topic_factor
from node.store.metadata.protection import NOT_FOR_TEMPORARY_QUEUES, stores_temporary_queue
from node.store.metadata.public_rows import topic_config, topic_info
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.growth import grown
from node.store.metadata.topics.model import (
    INTERNAL_TOPICS,
    REPLICATION_FACTOR,
    RETAINED_TOPIC,
    SESSION_QUEUE_PREFIX,
    SHARED_TOPIC,
    ClosedTopic,
    Topic,
    TopicGrowth,
)
from node.store.metadata.topics.queue_settings import check_partitionable
from node.store.metadata.topics.replication import pending_factor
from node.store.metadata.topics.subscription_settings import effective_config
from node.store.metadata.topics.topic_settings import (
    TIERING_FIELDS,
    asks_for_tiering,
    feature_level_of,
    violations,
    with_defaults,
)
from quorumq.v1 import admin_pb2 as pb


@dataclass(eq=False)
class AdminTopics:
    """Validates requests, and turns them into catalog commands. Raises RequestRefused."""

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    growth: GrowthDriver
    tiering: TieringChecks

    # --- create ----------------------------------------------------------------------------------

    async def create_topic(
        self,
        request: pb.CreateTopicRequest,
        call: Call,
        *,
        amend: Callable[[t.CreateTopic], t.CreateTopic] = lambda command: command,
        prefers_shared: bool = False,
    ) -> pb.CreateTopicResponse:
        """`amend` adds to the command what the request cannot express."""

        def make() -> t.CreateTopic:
            return amend(self.create_command(name, config, prefers_shared=prefers_shared))

        deadline = Deadline.of(call)
        name = full_name(request.name)
        config = request.config
        refuse_unknown_fields(config, "config")
        _refuse_violations(violations(config, feature_level_max=self._feature_level))
        await self.access.current(deadline)
        catalog = self.access.catalog
        topic = catalog.topic_by_name(name)
        created_id = ""
        if topic is None:
            self.tiering.check_limits(None, config, "config")
            if request.validate_only:
                return pb.CreateTopicResponse(topic=self._preview(make()))
            created_id = await self._create(make, deadline)
            topic = catalog.topic_by_name(name)
            if topic is None:
                text = f"topic {name} was deleted while it was created"
                raise RequestRefused("TOPIC_NOT_FOUND", text)
        existed = topic.topic_id != created_id
        if existed:
            _refuse_other_settings(topic, config, topic_factor(self.access.catalog, topic))
        if not request.validate_only:
            await self._await_leaders(topic, Deadline(min(HOLD_S, deadline.left_s())))
        return pb.CreateTopicResponse(topic=topic_info(topic), already_existed=existed)

    async def _create(self, make: Callable[[], t.CreateTopic], deadline: Deadline) -> str:
        """Returns the new topic's id, or "" if it exists. The caller then compares the settings."""
        with ignoring("ALREADY_EXISTS"):
            reply = await self.access.command(make, t.TopicCreated, deadline)
            return "" if reply.already_existed else reply.topic_id
        return ""

    def create_command(
        self,
        name: str,
        config: pb.TopicConfig,
        queue: Subject | None = None,
        *,
        prefers_shared: bool = False,
    ) -> t.CreateTopic:
        """Builds the command for a topic, which may belong to a `queue`. Raises RequestRefused."""
        partitions = config.partitions if config.HasField("partitions") else 1
        subject = queue or named_subject(name, ResourceKind.TOPIC)
        catalog = self.access.catalog
        if is_placed_shared(catalog, config, subject, by_default=prefers_shared):
            factor, final = shared_factors(catalog)
            settings = stored_settings(config, self._feature_level, final if final > factor else 0)
            return shared_creation(self.cluster, catalog, name, factor, settings, is_alone=True)
        by_policy = policy_factor(catalog, subject)
        factor = max(config.replication_factor, by_policy) or self._replication_factor(config)
        pending = 0 if by_policy else _pending_default(config, factor)
        rotation = catalog.numbers.next_topic
        return t.CreateTopic(
            name=name,
            partitions=partitions,
            replication_factor=factor,
            settings=stored_settings(config, self._feature_level, pending),
            assignment=assign_replicas(self.cluster, partitions, factor, rotation),
        )

    def _preview(self, command: t.CreateTopic) -> pb.TopicInfo:
        """Raises RequestRefused QUOTA."""
        full = full_limit(self.access.catalog, command)
        if full is not None:
            resource, maximum = full
            text = f"the cluster can have {maximum} {resource} at most"
            raise RequestRefused("QUOTA", text, limit=full)
        return topic_info(
            Topic(
                number=0,
                topic_id="",
                name=command.name,
                partitions=command.partitions,
                replication_factor=command.replication_factor,
                settings=command.settings,
                settings_version=0,
                created_at_ms=0,
                group_ids=(),
                is_shared=command.is_shared,
            )
        )

    @property
    def _feature_level(self) -> int:
        return feature_level_of(self.access.catalog)

    def _replication_factor(self, config: pb.TopicConfig) -> int:
        if config.HasField("replication_factor"):
            return config.replication_factor
        return default_factor(self.access.catalog)

    async def _await_leaders(self, topic: Topic, deadline: Deadline) -> None:
        """Returns when every partition has a leader, or at the deadline."""
        with suppress(RequestRefused):
            for group_id in topic.group_ids:
                await self.router.hold(group_id, deadline)

    # --- alter -----------------------------------------------------------------------------------

    async def alter_topic(self, request: pb.AlterTopicRequest, call: Call) -> pb.AlterTopicResponse:
        deadline = Deadline.of(call)
        refuse_unknown_fields(request.config, "config")
        name = _managed_name(request.name)
        topic_id = _requested_topic_id(request)
        await self.access.current(deadline)
        topic, command, partitions = self._alteration(name, topic_id, request)
        await self._check_change(topic, command, deadline)
        if partitions > topic.partitions:
            self.growth.check(
                replace(topic, replication_factor=command.replication_factor), partitions
            )
        if _needs_own_group(topic, command, partitions, request):
            check_dedication(self.access.catalog, topic)
            if not request.validate_only:
                await dedicate(self.cluster, self.access, topic, deadline)
                request = deepcopy(request)
                request.config.ClearField("placement")  # It may be SHARED, from a description.
            topic = replace(topic, is_shared=False)
        if request.validate_only:
            return pb.AlterTopicResponse(topic=_altered(topic, command, partitions))
        if request.activate:
            await self._activate(topic, deadline)
        reply = await self.access.command(
            lambda: self._alteration(name, topic.topic_id, request)[1], t.TopicAltered, deadline
        )
        if request.config.key_hash or "key_hash" in request.update_mask.paths:
            await self.growth.await_key_hash(topic, deadline)
        if partitions > topic.partitions:
            await self.growth.grow(topic, partitions, deadline)
        topic = self.access.replicated_topic_here(name, topic_id)
        return pb.AlterTopicResponse(
            topic=topic_info(topic),
            operation_id=reply.operation_id or self._replication_operation(topic),
        )

    async def _check_change(self, topic: Topic, command: t.AlterTopic, deadline: Deadline) -> None:
        await self.tiering.check_change(topic, command.settings, deadline)
        if command.moves_keys:
            await self.growth.check_partitions(topic, deadline)

    async def planned_topic(self, request: pb.AlterTopicRequest, call: Call) -> Topic:
        """Checks a request, and returns the topic with the settings that it would store."""
        request.validate_only = True
        await self.alter_topic(request, call)
        name = _managed_name(request.name)
        topic, command, partitions = self._alteration(name, _requested_topic_id(request), request)
        return replace(topic, settings=command.settings, partitions=partitions)

    async def _activate(self, topic: Topic, deadline: Deadline) -> None:
        command = t.ActivateTopic(topic_id=topic.topic_id)
        await self.access.command(lambda: command, c.Done, deadline)

    def _replication_operation(self, topic: Topic) -> str | None:
        """Returns the running operation that changes the topic's replication, which an earlier
        attempt may have started."""
        for row in self.access.catalog.running_operations():
            if row.kind == OperationKind.ALTER_REPLICATION and row.owner == topic.number:
                return row.operation_id
        return None

    async def prepare_alteration(
        self, name: str, topic_id: str | None, request: pb.AlterTopicRequest, deadline: Deadline
    ) -> None:
        """Makes the checks that `alter_command` cannot, and moves a shared topic if it needs that.
        Raises RequestRefused."""
        topic, command, partitions = self._alteration(name, topic_id, request)
        await self._check_change(topic, command, deadline)
        if _needs_own_group(topic, command, partitions, request) and not request.validate_only:
            await dedicate(self.cluster, self.access, topic, deadline)

    def alter_command(
        self, name: str, topic_id: str | None, request: pb.AlterTopicRequest
    ) -> tuple[Topic, t.AlterTopic]:
        """Returns the command for a change of settings alone. Raises as `_alteration`."""
        topic, command, partitions = self._alteration(name, topic_id, request)
        if partitions != topic.partitions:
            _refuse_violations([("config.partitions", "can be raised only by AlterTopic")])
        if topic.is_shared and _needs_own_group(topic, command, partitions, request):
            if not request.validate_only:
                _refuse_violations([("config.placement", "must become DEDICATED first")])
            check_dedication(self.access.catalog, topic)
        return topic, command

    def _alteration(
        self, name: str, topic_id: str | None, request: pb.AlterTopicRequest
    ) -> tuple[Topic, t.AlterTopic, int]:
        """Validates a change, and returns the topic, the command and the wanted number of
        partitions. Raises RequestRefused."""
        topic = self.access.replicated_topic_here(name, topic_id)
        old = pb.TopicConfig.FromString(topic.settings)
        old.partitions = topic.partitions
        old.replication_factor = topic.replication_factor
        new = merged(old, request.config, request.update_mask)
        if not new.HasField("feature_level"):
            new.feature_level = self._feature_level
        problems = violations(new, feature_level_max=self._feature_level)
        named_fields = request.update_mask.paths or [f.name for f, _ in request.config.ListFields()]
        problems += _forbidden_changes(name, topic, old, new, named_fields)
        if new.protected > old.protected and stores_temporary_queue(self.access.catalog, topic):
            problems.append(("config.protected", NOT_FOR_TEMPORARY_QUEUES))
        _refuse_violations(problems)
        if new.partitions > topic.partitions:
            for row in self.access.catalog.subscriptions_of(topic.number):
                subscription = pb.SubscriptionConfig.FromString(row.settings)
                check_partitionable(effective_config(subscription), "config.partitions")
        factor = self._replication_factor(new)
        active = self.access.catalog.active_machine_count()
        if factor > max(active, topic.replication_factor):
            raise RequestRefused("NOT_ENOUGH_NODES", f"{factor} replicas on {active} active nodes")
        sets_factor = "replication_factor" in named_fields
        if sets_factor and factor < (least := topic_factor(self.access.catalog, topic)):
            _refuse_violations([("config.replication_factor", f"a policy requires {least}")])
        pending = _pending_default(new, factor) if sets_factor else pending_factor(topic)
        # A mirror's settings are those of its source, and only the factor is its own.
        keeps_settings = topic.mirror and list(named_fields) == ["replication_factor"]
        settings = stored_settings(new, self._feature_level, pending)
        command = t.AlterTopic(
            topic_id=topic.topic_id,
            settings_version=topic.settings_version,
            settings=topic.settings if keeps_settings else settings,
            replication_factor=factor,
            moves_keys=new.key_hash != old.key_hash and topic.partitions > 1,
        )
        return topic, command, new.partitions

    # --- delete ----------------------------------------------------------------------------------

    async def delete_topic(
        self, request: pb.DeleteTopicRequest, call: Call, *, closed: tuple[ClosedTopic, ...] = ()
    ) -> pb.DeleteTopicResponse:
        """Deletes a topic. A repeat succeeds if it has a `topic_id`. For the internal topic that
        holds the shared groups, only the contents of the lost groups are deleted."""
        deadline = Deadline.of(call)
        name = _managed_name(request.name)
        topic_id = _requested_topic_id(request)
        await self.access.current(deadline)
        catalog = self.access.catalog
        is_gone = catalog.topic_by_name(name) is None
        if is_gone and topic_id is not None and catalog.was_deleted(topic_id):
            return pb.DeleteTopicResponse(topic_id=topic_id)
        # Decided once: a second try must not delete a topic that took the name meanwhile.
        topic = self.access.replicated_topic_here(name, topic_id)
        if topic.is_internal and all(map(self._has_replica, topic.group_ids)):
            text = f"{name} can be deleted only after all replicas of a partition were removed"
            raise RequestRefused("OPERATION_CONFLICT", text)
        if topic.name == SHARED_TOPIC:
            lost = list(filterfalse(self._has_replica, topic.group_ids))
            await replace_lost_groups(self.cluster, self.access, lost, deadline)
            return pb.DeleteTopicResponse(topic_id=topic.topic_id)
        command = t.DeleteTopic(topic_id=topic.topic_id, closed=closed)
        await self.access.command(lambda: command, c.Done, deadline)
        return pb.DeleteTopicResponse(topic_id=command.topic_id)

    def _has_replica(self, group_id: int) -> bool:
        catalog = self.access.catalog
        group = catalog.group(group_id)
        # A replacement that the controller has planned is empty until a leader adds it.
        return group is not None and any(
            catalog.is_current(one.node_id, one.incarnation)
            for one in group.replicas
            if one.replica_id in group.observed.members()
        )


def _requested_topic_id(request: pb.AlterTopicRequest | pb.DeleteTopicRequest) -> str | None:
    return request.topic_id if request.HasField("topic_id") else None


def _forbidden_changes(
    name: str, topic: Topic, old: pb.TopicConfig, new: pb.TopicConfig, named_fields: Iterable[str]
) -> list[tuple[str, str]]:
    """Returns the field and the reason of each change that this topic does not allow."""
    problems: list[tuple[str, str]] = []
    for field in named_fields if topic.is_internal else ():
        if field != "replication_factor":
            problems.append((f"config.{field}", "cannot be changed in an internal topic"))
    if new.placement == pb.PLACEMENT_SHARED and not (topic.is_shared or topic.founders):
        problems.append(("config.placement", "a dedicated topic cannot become shared"))
    if new.partitions < topic.partitions:
        problems.append(("config.partitions", f"may only rise, from {topic.partitions}"))
    grows_from_one = new.partitions > topic.partitions == 1
    if grows_from_one and name.endswith(f"/{RETAINED_TOPIC}"):
        problems.append(("config.partitions", "must be 1 for retained MQTT messages"))
    if grows_from_one and f"/{SESSION_QUEUE_PREFIX}" in name:
        problems.append(("config.partitions", "must be 1 for an MQTT session"))
    level = with_defaults(old).feature_level
    if new.feature_level < level:
        problems.append(("config.feature_level", f"may only rise, from {level}"))
    return problems


def _refuse_violations(problems: list[tuple[str, str]]) -> None:
    if problems:
        field, description = problems[0]
        raise RequestRefused("BAD_CONFIG", f"{field}: {description}", violations=problems)


def _refuse_other_settings(topic: Topic, config: pb.TopicConfig, by_policy: int) -> None:
    """Raises RequestRefused ALREADY_EXISTS unless the settings asked for are those that hold.
    A replication factor or feature level that is not given may be any: the default depends on the
    nodes that there were. So may a key hash and the protection, and any number of partitions that
    the topic has had is accepted, so that programs which create their topics at startup keep
    working."""
    asked = with_defaults(config)
    existing = with_defaults(topic_config(topic))
    if any(len(growth.boundary_offsets) == asked.partitions for growth in topic.growths):
        asked.partitions = existing.partitions
    for name in ("replication_factor", "feature_level", "key_hash", "protected"):
        if not config.HasField(name):
            setattr(asked, name, getattr(existing, name))
    asked.ClearField("placement")
    existing.ClearField("placement")
    if asked.replication_factor < existing.replication_factor <= by_policy:
        asked.replication_factor = existing.replication_factor  # The policy has raised it.
    refuse_others(f"topic {topic.name}", asked=asked, there=existing)


def _managed_name(name: str) -> str:
    """Returns the full name, for the calls that also apply to the internal topics."""
    return name if name in INTERNAL_TOPICS else full_name(name)


def _needs_own_group(
    topic: Topic, command: t.AlterTopic, partitions: int, request: pb.AlterTopicRequest
) -> bool:
    """Returns whether the topic must finish moving to a dedicated group before this change."""
    paths = request.update_mask.paths
    is_asked = request.config.placement == pb.PLACEMENT_DEDICATED and (
        not paths or "placement" in paths
    )
    config = pb.TopicConfig.FromString(command.settings)
    return (topic.is_shared or bool(topic.founders)) and (
        is_asked
        or partitions > topic.partitions
        or command.replication_factor != topic.replication_factor
        or config.compaction
        or asks_for_tiering(config)
    )


def _pending_default(config: pb.TopicConfig, factor: int) -> int:
    """Returns the default factor if `config` asks for it and got the lower `factor`, or else 0."""
    is_short = not config.HasField("replication_factor") and factor < REPLICATION_FACTOR
    return REPLICATION_FACTOR if is_short else 0


def stored_settings(config: pb.TopicConfig, feature_level: int, pending: int) -> bytes:
    """Returns what the catalog keeps: the fields that were given, the pending replication factor,
    and the feature level, so that it does not rise with the software."""
    kept = deepcopy(config)
    kept.ClearField("partitions")
    kept.ClearField("placement")
    kept.ClearField("replication_factor")
    if pending:
        kept.replication_factor = pending
    if not kept.dedup_overflow:
        kept.ClearField("dedup_overflow")  # older nodes could not read UNSPECIFIED
    for name in (*TIERING_FIELDS, "key_hash", "protected"):
        if not getattr(kept, name):
            kept.ClearField(name)  # The settings then have no field that older nodes lack.
    if not kept.HasField("feature_level"):
        kept.feature_level = feature_level
    return kept.SerializeToString(deterministic=True)


def _altered(topic: Topic, command: t.AlterTopic, partitions: int) -> pb.TopicInfo:
    """Describes the topic as it would be after the command."""
    if partitions > topic.partitions:
        growth = TopicGrowth(partitions=partitions, boundary_offsets=(), next_subscription=0)
        topic = grown(topic, growth)
    return topic_info(
        replace(topic, settings=command.settings, replication_factor=command.replication_factor)
    )
