"""Reads the configs of the groups of a Kafka source, and translates them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from kafka.protocol.admin import DescribeConfigsRequest, ListConfigResourcesRequest

from node.api.topics.group_configs import DEAD_LETTER_CONFIG
from node.base.work.steps import slices
from node.protocols.kafka.admin.config_types import ConfigSource
from node.protocols.kafka.admin.group_configs import GROUP_CONFIGS, checked_config, edit_configs
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.kafka.messages.groups import ConsumerGroupHeartbeatRequest
from node.protocols.sources.kafka.connection import Brokers, code_name
from node.v1.group_configs_pb2 import GroupConfigs

CONFIGS_S = 30.0
_GROUP_RESOURCE = 32
_GROUPS_PER_REQUEST = 20
# These are also copied if the source has changed the default for all of its share groups.
_INHERITED = (
    "share.record.lock.duration.ms",
    "share.delivery.count.limit",
    "share.partition.max.record.locks",
)


class ReadConfigs(NamedTuple):
    """Has the configs as the Kafka listener would accept them, and what it would refuse. With an
    `error`, they are not known."""

    configs: GroupConfigs
    omissions: list[str]
    error: str = ""


class SourceConfigs:
    """Holds the latest view of the groups' configs, by name. `prefix` precedes the names of topics
    here. With `takes_all`, it includes the groups that have no offsets or do not exist."""

    def __init__(self, brokers: Brokers, prefix: str, *, takes_all: bool) -> None:
        self.by_name: dict[str, ReadConfigs] = {}
        self._brokers = brokers
        self._prefix = prefix
        self._takes_all = takes_all
        self._groups: Mapping[str, bool] = {}
        self._read_at = -math.inf

    async def read(self, groups: Mapping[str, bool], max_age_s: float) -> None:
        """Reads the configs that are missing or older than this. `groups` says which of the copied
        groups are share groups. Raises SourceError."""
        now = asyncio.get_running_loop().time()
        is_old = self._read_at + max_age_s <= now
        # Group configs came with this version, in Kafka 4.0.
        has_configs = self._brokers.serves(ConsumerGroupHeartbeatRequest, 1)
        if not has_configs or (not is_old and groups.items() <= self._groups.items()):
            return
        listed = await self._listed()
        names = {n for n, is_shared in groups.items() if is_shared or listed is None or n in listed}
        if listed and self._takes_all:
            names |= listed
        found = {} if is_old else dict(self.by_name)
        resource = DescribeConfigsRequest.DescribeConfigsResource
        for some in slices(sorted(names.difference(found)), _GROUPS_PER_REQUEST):
            resources = [
                resource(resource_type=_GROUP_RESOURCE, resource_name=n, configuration_keys=None)
                for n in some
            ]
            response = await self._brokers.ask_any(DescribeConfigsRequest(resources=resources))
            for one in response.results:
                name = one.resource_name
                found[name] = (
                    ReadConfigs(GroupConfigs(), [], code_name(one.error_code))
                    if one.error_code
                    else self._translated(name, one.configs, groups.get(name, False))
                )
        self.by_name, self._groups, self._read_at = found, groups, now if is_old else self._read_at

    async def _listed(self) -> set[str] | None:
        """Returns the groups that have configs, unless the source cannot or will not say."""
        if not self._brokers.serves(ListConfigResourcesRequest, 1):
            return None
        request = ListConfigResourcesRequest(resource_types=[_GROUP_RESOURCE])
        response = await self._brokers.ask_any(request)
        return None if response.error_code else {r.resource_name for r in response.config_resources}

    def _translated(self, group: str, described: Iterable[Any], is_shared: bool) -> ReadConfigs:
        given, omissions = {}, []
        for config in described:
            name, value = config.name, config.value
            is_inherited = is_shared and name in _INHERITED and value != GROUP_CONFIGS[name].default
            if value is None or not (is_inherited or config.config_source == ConfigSource.GROUP):
                continue
            if name == DEAD_LETTER_CONFIG and value:
                value = self._prefix + value
            try:
                given[name] = checked_config(name, value)
            except KafkaRefused as refused:
                omissions.append(f"the config {name}={value[:100]} is not copied: {refused}")
        try:
            edit_configs(group, given, configs := GroupConfigs())
        except KafkaRefused as refused:  # Only these configs can contradict others.
            timing = (".session.timeout.ms", ".heartbeat.interval.ms")
            given = {name: value for name, value in given.items() if not name.endswith(timing)}
            omissions.append(f"the configs of sessions and heartbeats are not copied: {refused}")
            edit_configs(group, given, configs := GroupConfigs())
        return ReadConfigs(configs, omissions)
