"""Confines a mirrored policy to the copies that came with it.

Until the promotion, it applies only to the copies of its mirrors. Afterwards it also applies to new
resources, but not to those that the standby had of its own. The policy and the copies then carry
the time of that promotion, which tells them from the others in every backup and further mirror.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.policies_pb2 import Policy


class Provenance(NamedTuple):
    """Describes where a resource is from. The defaults are those of a new one."""

    mirrors: tuple[str, ...] = ()
    promotions_ms: tuple[int, ...] = ()
    created_at_ms: float = inf


def provenance_of(catalog: TopicTables, row: object) -> Provenance:
    """Returns where a topic or an exchange is from."""
    mirrors = catalog.mirrors_of(row)
    names = tuple(one.name for one in mirrors)
    if not isinstance(row, Topic):
        return Provenance(names)
    pending_ms = mirrors[0].promotions_ms if mirrors else ()
    return Provenance(names, row.promotions_ms + pending_ms, row.created_at_ms)


def reaches(policy: Policy, resource: Provenance) -> bool:
    """Returns whether a policy may apply to a resource from there."""
    if policy.mirrors and not any(name in policy.mirrors for name in resource.mirrors):
        return False
    return all(
        at_ms < resource.created_at_ms or at_ms in resource.promotions_ms
        for at_ms in policy.promotions_ms
    )


def clear_scope(policy: Policy) -> None:
    policy.ClearField("mirrors")
    policy.ClearField("promotions_ms")
    policy.ClearField("earlier_ttls")
