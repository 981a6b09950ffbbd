"""Reads the topics of a Kafka source and their offsets, and translates their names and configs."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from kafka.protocol.consumer import ListOffsetsRequest
from kafka.protocol.metadata import MetadataRequest

from node.api.context import DEFAULT_NAMESPACE
from node.api.mirrors.log_sink import PARTITIONS_PER_TOPIC_MAX, CopiedTopic
from node.api.mirrors.sources import MirrorRun, SourceError
from node.api.topics.topology import BYTES_LIMIT
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.base.work.steps import slices
from node.protocols.kafka.admin.config_types import DEFAULTS, LOCAL_FIELDS, POLICY, ConfigSource
from node.protocols.kafka.admin.topic_configs import TIERING_CONFIGS, TopicConfigs, new_configs
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.kafka.names import kafka_name, topic_name
from node.protocols.sources.kafka.connection import Brokers, code_name

_TOPIC_RESOURCE = 2  # Kafka's resource type in DescribeConfigs
_TOPICS_PER_REQUEST = 10
_CONFIGS_AGE_S_MAX = 30.0
_OFFSETS_TOPIC = "__consumer_offsets"
_MESSAGE_BYTES = "max.message.bytes"
# These are also copied if the source has changed the default for all of its topics.
_INHERITED = (
    *(POLICY, "retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms"),
    *(_MESSAGE_BYTES, "message.timestamp.type", *LOCAL_FIELDS),
)
_PARTITIONS_PER_REQUEST = 500
_Topic = ListOffsetsRequest.ListOffsetsTopic


@dataclass(eq=False)
class SourceTopic:
    """A topic of the source that the mirror selects."""

    name: str
    uuid: UUID | None
    leaders: list[tuple[int, int]] = field(default_factory=list)  # (node id, epoch) by partition
    local_name: str = ""  # the full name of its copy in this cluster
    blocker: str = ""  # why it cannot be copied; empty if it can
    configs: TopicConfigs | None = None  # None until `SourceTopics.describe` has read them
    omissions: list[str] = field(default_factory=list)  # which configs are not copied, and why
    described_at: float = 0.0  # when `configs` were read, by the event loop's clock

    @property
    def topic_id(self) -> str:
        """Before Kafka 2.8, a topic has only its name."""
        return self.uuid.hex if self.uuid else self.name

    def copied(self) -> CopiedTopic | None:
        """Returns the definition of the topic's copy, or None while it cannot be created."""
        if self.blocker or self.configs is None:
            return None
        settings = self.configs.settings
        stored = self.configs.stored()
        return CopiedTopic(self.local_name, len(self.leaders), settings, stored)


Place = tuple[SourceTopic, int]  # a partition: its topic and its index


class SourceTopics:
    """Holds the latest view of the source's topics, by name. Its methods raise SourceError.

    `read` refreshes the topics and their leaders, and `describe` then adds their configs.
    """

    def __init__(self, run: MirrorRun, brokers: Brokers) -> None:
        self.by_name: dict[str, SourceTopic] = {}
        self.cluster_id = ""
        # False while a partition of `__consumer_offsets` has no leader to list its groups.
        self.has_all_coordinators = True
        self._run = run
        self._brokers = brokers
        namespace = run.config.target_namespace or DEFAULT_NAMESPACE
        self.prefix = "" if namespace == DEFAULT_NAMESPACE else f"{namespace}/"

    def source_name(self, local_name: str) -> str:
        return (kafka_name(local_name) or local_name).removeprefix(self.prefix)

    async def read(self) -> None:
        response = await self._metadata(None)
        self.cluster_id = response.cluster_id or ""
        self._brokers.addresses = {
            broker.node_id: (broker.host, broker.port) for broker in response.brokers
        }
        selected = {}
        for listed in response.topics:
            if listed.name == _OFFSETS_TOPIC:
                self.has_all_coordinators = all(
                    partition.leader_id >= 0 for partition in listed.partitions
                )
            if not listed.is_internal and self._run.selection.has_name(listed.name):
                selected[listed.name] = self._updated(listed)
            await pause_if_due()
        self.by_name = selected

    async def describe(self, max_age_s: float = _CONFIGS_AGE_S_MAX) -> None:
        """Reads the topics' configs where they are missing or older than `max_age_s`."""
        now = asyncio.get_running_loop().time()
        due = [
            topic
            for topic in self.by_name.values()
            if not topic.blocker and (not topic.configs or topic.described_at + max_age_s <= now)
        ]
        for topics in slices(due, _TOPICS_PER_REQUEST):
            asked = {topic.name: topic for topic in topics}
            for result in await self._brokers.describe_configs(_TOPIC_RESOURCE, asked):
                topic = asked[result.resource_name]
                if result.error_code:
                    topic.blocker = f"its configs cannot be read: {code_name(result.error_code)}"
                else:
                    topic.configs, topic.omissions = _translated(result.configs)
                    topic.described_at = now

    async def errors_of(self, names: Sequence[str]) -> dict[str, int]:
        """Asks for topics by name, which tells a deleted one from one that may not be seen."""
        response = await self._metadata(
            [MetadataRequest.MetadataRequestTopic(name=n) for n in names]
        )
        return {one.name: one.error_code for one in response.topics}

    async def _metadata(self, topics: list[Any] | None) -> Any:
        request = MetadataRequest(topics=topics, allow_auto_topic_creation=False)
        response = await self._brokers.ask_any(request)
        if not response.brokers:
            raise SourceError("the source lists no brokers")
        return response

    def _updated(self, listed: Any) -> SourceTopic:
        """Applies a topic's row of a Metadata response. The SourceTopic stays the same object
        unless the source has deleted the topic and created another with its name."""
        uuid = listed.topic_id if listed.topic_id and listed.topic_id.int else None
        topic = self.by_name.get(listed.name)
        if topic is None or (topic.uuid != uuid and not listed.error_code):
            topic = SourceTopic(listed.name, uuid)
        topic.blocker = ""
        try:
            topic.local_name = topic_name(self.prefix + listed.name)
        except RequestRefused as refused:
            topic.blocker = refused.error.message
        if listed.error_code or not listed.partitions:
            topic.blocker = f"the source does not describe it: {code_name(listed.error_code)}"
        elif len(listed.partitions) > PARTITIONS_PER_TOPIC_MAX:
            topic.blocker = f"it has more than {PARTITIONS_PER_TOPIC_MAX} partitions"
        else:
            partitions = sorted(listed.partitions, key=lambda partition: partition.partition_index)
            topic.leaders = [
                (partition.leader_id, partition.leader_epoch) for partition in partitions
            ]
        return topic


def _translated(described: Iterable[Any]) -> tuple[TopicConfigs, list[str]]:
    """Returns the configs that this cluster accepts, and a reason for each that it does not."""
    accepted = {}
    omissions = []
    for config in described:
        name = config.name
        value = config.value
        is_inherited = name in _INHERITED and value != DEFAULTS[name]
        if value is None or not (is_inherited or config.config_source == ConfigSource.TOPIC):
            continue
        try:
            new_configs({name: value}, partitions=1)
        except KafkaRefused as refused:
            omissions.append(f"the config {name}={value[:100]} is not copied: {refused}")
        else:
            accepted[name] = value
    if int(accepted.get(_MESSAGE_BYTES, 0)) > BYTES_LIMIT:
        omissions.append(
            f"{_MESSAGE_BYTES} is {accepted[_MESSAGE_BYTES]}, but a record of more than"
            f" {BYTES_LIMIT} bytes would stop the copy of its partition"
        )
    try:
        return new_configs(accepted, partitions=1), omissions
    except KafkaRefused as refused:
        # Each config was valid alone, and only those of tiered storage can contradict others.
        accepted = {name: value for name, value in accepted.items() if name not in TIERING_CONFIGS}
        omissions.append(f"the configs of tiered storage are not copied: {refused}")
        return new_configs(accepted, partitions=1), omissions


async def list_offsets(brokers: Brokers, places: Iterable[Place], which: int) -> dict[Place, int]:
    """Returns the EARLIEST or LATEST offsets, counting uncommitted records. Raises SourceError."""
    by_leader = defaultdict[int, list[Place]](list)
    offsets = {}
    for topic, index in places:
        node_id, _ = topic.leaders[index]
        by_leader[node_id].append((topic, index))
    for node_id, led_places in by_leader.items():
        for batch in slices(led_places, _PARTITIONS_PER_REQUEST):
            by_name = {(topic.name, index): (topic, index) for topic, index in batch}
            request = _offsets_request(by_name, which)
            response = await brokers.node(node_id).ask(request)
            for listed in response.topics:
                for partition in listed.partitions:
                    if partition.error_code:
                        why = code_name(partition.error_code)
                        raise SourceError(f"the offsets of {listed.name} cannot be read: {why}")
                    place = by_name[listed.name, partition.partition_index]
                    offsets[place] = partition.offset
    return offsets


def _offsets_request(partitions: Iterable[tuple[str, int]], timestamp: int) -> Any:
    by_topic = defaultdict(list)
    for name, index in partitions:
        query = _Topic.ListOffsetsPartition(partition_index=index, timestamp=timestamp)
        by_topic[name].append(query)
    topics = [_Topic(name=name, partitions=queries) for name, queries in by_topic.items()]
    return ListOffsetsRequest(replica_id=-1, isolation_level=0, topics=topics)
