"""Limits a policy that a mirror has copied, so that it cannot affect the standby's own resources.

Until the mirror is promoted, the policy applies only to the resources that the mirror has copied.
Afterwards it also applies to new resources, but still not to the standby's older ones. For that,
the policy and the copied topics store the time of the promotion, which backups and further mirrors
keep.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.policies_pb2 import Policy


class Provenance(NamedTuple):
    """Where a resource came from. The defaults describe one that is about to be created here."""

    mirrors: tuple[str, ...] = ()  # the names of the mirrors that copy it
    promotions_ms: tuple[int, ...] = ()  # the promotions that it has been through
    created_at_ms: float = inf


def provenance_of(catalog: TopicTables, row: object) -> Provenance:
    """Returns where a topic or an exchange is from."""
    mirrors = catalog.mirrors_of(row)
    names = tuple(mirror.name for mirror in mirrors)
    if not isinstance(row, Topic):
        return Provenance(names)
    pending_ms = mirrors[0].promotions_ms if mirrors else ()
    return Provenance(names, row.promotions_ms + pending_ms, row.created_at_ms)


def reaches(policy: Policy, resource: Provenance) -> bool:
    """Returns whether the resource is within the policy's scope."""
    if policy.mirrors and not any(name in policy.mirrors for name in resource.mirrors):
        return False
    return all(
        at_ms < resource.created_at_ms or at_ms in resource.promotions_ms
        for at_ms in policy.promotions_ms
    )


def clear_scope(policy: Policy) -> None:
    """Removes the fields that the broker maintains, and leaves what a user has defined."""
    policy.ClearField("mirrors")
    policy.ClearField("promotions_ms")
    policy.ClearField("earlier_ttls")
