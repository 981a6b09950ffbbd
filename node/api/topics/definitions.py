"""Serves Kafka's admin requests that define topics, place replicas and describe the disk."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from google.protobuf.empty_pb2 import Empty

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import (
    ALTER_CLUSTER,
    CREATE_TOPIC,
    DESCRIBE_CLUSTER,
    AccessRule,
    Rule,
    admin_or,
    missing_right,
)
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.key_hash_text import unknown_hash_text
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.precedence import OPERATOR, POLICY, TOPIC_LIMITS
from node.store.metadata.policies.subjects import topic_subject
from node.store.metadata.policies.topics import topic_values
from node.store.metadata.survey import surveyed_topics
from node.store.metadata.topics.kafka_configs import kafka_configs_of
from node.store.metadata.topics.model import Topic
from node.v1 import definitions_pb2 as own
from quorumq.v1.admin_pb2 import KEY_HASH_UNKNOWN, KEY_HASH_UNSPECIFIED, KeyHash

__all__ = ["DefinitionsApi", "LocalStorage", "kafka_configs_of"]

_READERS_WAIT_S = 3.0  # for unavailable partitions, from which they have read nothing
_CONFIGURE_TOPIC = AccessRule(Action.ALTER_CONFIGS, "name")


class LocalStorage(NamedTuple):
    """Describes this node's disk. `partition_bytes` is by full topic name and partition."""

    total_bytes: int
    free_bytes: int
    partition_bytes: dict[str, dict[int, int]]


class DefinitionsApi:
    """Offers the requests of definitions.proto, whose topic names are full names."""

    def __init__(self, service: AdminService, admission: Admission) -> None:
        self._admission = admission
        self._placement = service.placement
        self.require_remote_store = service.topics.tiering.require_store
        change = admission.change
        definitions = service.definitions
        self.define_topic = change(
            "CreateTopic", definitions.define_topic, CREATE_TOPIC, _assignment_rule
        )
        self._stored_keys = service.metadata.stored_keys
        self.configure_topic = change("AlterTopic", definitions.configure_topic, _CONFIGURE_TOPIC)
        self.reassign_replicas = change(
            "ReassignReplicas", service.placement.reassign_replicas, ALTER_CLUSTER
        )

    async def fitting_key_hash(self, topic: str, context: RequestContext) -> KeyHash:
        """Is like `choose_key_hash` for a reader, and so may return KEY_HASH_UNKNOWN."""
        deadline = Deadline(min(_READERS_WAIT_S, Deadline.of(context).left_s()))
        return await self._stored_keys.choose_hash(topic, KEY_HASH_UNSPECIFIED, deadline)

    async def choose_key_hash(
        self, source: KeyHash, context: RequestContext, topic: str
    ) -> KeyHash:
        """Returns the hash that is set or fits the stored keys, and checks no right. `source` is
        the hash of the topic from which records are copied. Raises RequestRefused."""
        key_hash = await self._stored_keys.choose_hash(topic, source, Deadline.of(context))
        if key_hash == KEY_HASH_UNKNOWN:
            raise RequestRefused("BAD_REQUEST", unknown_hash_text(topic))
        return key_hash

    def policy_retention(self, topic: Topic) -> dict[str, int]:
        """Returns the retention settings that policies put in place of the topic's own."""
        catalog = self._admission.catalog
        policies = policies_of(catalog)
        if not policies.sets(*TOPIC_LIMITS):
            return {}
        subject = topic_subject(catalog, topic)
        return {
            name: setting.value
            for name, setting in topic_values(topic, subject, policies.matching(subject)).items()
            if name in TOPIC_LIMITS and setting.source in (POLICY, OPERATOR)
        }

    async def require_cluster_admin(
        self, operation: str, context: RequestContext, action: Action = Action.ALTER
    ) -> None:
        """Raises RequestRefused unless the caller has `admin` or the action on the cluster."""
        await self._require(operation, context, admin_or(action))

    def check_configs_shown(self, topic: str | None, context: RequestContext) -> None:
        """Raises RequestRefused if a deny entry hides the configs of the topic or the cluster."""
        right = Permission(Action.DESCRIBE_CONFIGS, topic)
        if context.is_denied(right):
            refused = missing_right(context, right)
            self._admission.record_denial("DescribeConfigs", context, refused)
            raise refused

    async def local_storage(self, context: RequestContext) -> LocalStorage:
        await self._require("DescribeLogDirs", context, DESCRIBE_CLUSTER)
        partition_bytes = {}
        with AS_REFUSALS:
            for topic in await surveyed_topics(self._admission.catalog):
                if context.may_list(topic.name):
                    partition_bytes[topic.name] = self._placement.local_bytes(topic)
                await pause_if_due()
            disk = self._placement.disk
            return LocalStorage(disk.total_bytes, disk.free_bytes, partition_bytes)

    async def _require(self, operation: str, context: RequestContext, rule: Rule) -> None:
        with AS_REFUSALS, await self._admission.admit(operation, context) as ticket:
            await self._admission.authorize(ticket, Empty(), rule)


def _assignment_rule(
    request: own.DefineTopicRequest, context: RequestContext
) -> Iterator[Permission]:
    """Placement affects the load of all topics, so a topic's administrator cannot choose it."""
    if request.assignments:
        yield Permission(Action.ADMIN)
