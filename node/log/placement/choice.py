"""Decides whether a new topic is shared, and places the shared groups.

A *shared* topic has one partition, which lives in one of a few Raft groups that many topics share.
It therefore has the replication factor of those groups.
"""

from __future__ import annotations

from cluster.api import Cluster
from node.base.rpc.errors import RequestRefused
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.matching import Subject
from node.store.metadata.policies.topics import policy_factor, policy_placement
from node.store.metadata.shared.apply import is_group_due, missing_groups
from node.store.metadata.topics.commands import CreateTopic
from node.store.metadata.topics.model import REPLICATION_FACTOR
from node.store.metadata.topics.replication import pending_factor
from node.store.metadata.topics.subscription_settings import bad_config
from node.store.metadata.topics.topic_settings import asks_for_tiering
from quorumq.v1 import admin_pb2 as pb


def default_factor(catalog: TopicCatalog) -> int:
    return max(1, min(REPLICATION_FACTOR, catalog.active_machine_count()))


def shared_factors(catalog: TopicCatalog) -> tuple[int, int]:
    """Returns the replication factor of the shared groups, and the one that they will have once the
    cluster has enough nodes."""
    if (pool := catalog.shared_groups()) is None:
        return default_factor(catalog), REPLICATION_FACTOR
    return pool.replication_factor, pending_factor(pool) or pool.replication_factor


def shared_creation(
    cluster: Cluster,
    catalog: TopicCatalog,
    name: str,
    factor: int,
    settings: bytes,
    *,
    is_alone: bool = False,
) -> CreateTopic:
    """Returns the command for a shared topic. Its groups inherit a pending replication factor.
    Unless it `is_alone`, its assignment also serves the groups that further topics need."""
    assignment: tuple[int, ...] = ()
    group_settings = b""
    missing = 0 if is_alone and not is_group_due(catalog) else missing_groups(catalog)
    if missing and factor <= catalog.active_machine_count():
        assignment = assign_replicas(cluster, missing, factor, catalog.numbers.next_topic)
        config = pb.TopicConfig(feature_level=1)
        if pending := pb.TopicConfig.FromString(settings).replication_factor:
            config.replication_factor = pending
        group_settings = config.SerializeToString(deterministic=True)
    return CreateTopic(
        name=name,
        partitions=1,
        replication_factor=factor,
        settings=settings,
        assignment=assignment,
        is_shared=True,
        group_settings=group_settings,
    )


def is_placed_shared(
    catalog: TopicCatalog, config: pb.TopicConfig, subject: Subject, *, by_default: bool
) -> bool:
    """Raises RequestRefused if `config` asks for a shared topic that cannot be one."""
    placement = policy_placement(catalog, subject, config.placement)
    wants_sharing = (placement == pb.PLACEMENT_SHARED) if placement else by_default
    if not wants_sharing:
        return False
    refusal = _sharing_refusal(catalog, config, policy_factor(catalog, subject))
    if refusal is not None and config.placement == pb.PLACEMENT_SHARED:
        raise refusal
    return refusal is None


def _sharing_refusal(
    catalog: TopicCatalog, config: pb.TopicConfig, by_policy: int
) -> RequestRefused | None:
    """Returns why a topic cannot be shared. `by_policy` is a policy's replication factor, or 0."""
    why: str | None
    if config.partitions > 1:
        why = "a shared topic has one partition"
    elif config.compaction:
        why = "a shared topic cannot be compacted"
    elif asks_for_tiering(config):
        why = "a shared topic cannot be tiered"
    else:
        why = _factor_conflict(catalog, config, by_policy)
    return None if why is None else bad_config("config.placement", why)


def _factor_conflict(catalog: TopicCatalog, config: pb.TopicConfig, by_policy: int) -> str | None:
    """Returns why the replication factor of the shared groups does not suit a topic, or None."""
    wanted = max(config.replication_factor, by_policy)
    if not wanted:
        return None
    current, final = shared_factors(catalog)
    if wanted != current:
        return f"a shared topic has {current} replicas, but this one needs {wanted}"
    # A policy's factor is a minimum, and whoever asks for sharing accepts that of the groups.
    accepts_change = wanted == by_policy or config.placement == pb.PLACEMENT_SHARED
    if wanted != final and not accepts_change:
        return f"a shared topic will have {final} replicas"
    return None
