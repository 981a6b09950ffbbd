"""Estimates what the end of a mirror would delete, and whether that needs a confirmation."""

from __future__ import annotations

from collections.abc import Iterator

from cluster import features
from node.base.impact_text import described_loss
from node.base.rpc.call import Deadline
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.run import MirrorRun, PromotionStuck
from node.messaging.policies.impact import refuse_data_loss
from node.messaging.policies.service import identity_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.drained_queues import drained_subscriptions
from node.store.metadata.mirrors.model import FOLLOWING_PHASES, StoredMirror
from node.store.metadata.policies.matching import policies_of
from quorumq.v1.mirrors_pb2 import MirrorPromotion
from quorumq.v1.policies_pb2 import Policy, PolicyImpact

_ESTIMATE_S = 4.0  # A partition without a leader must not delay a failover for long.
_TOPICS_PER_PAGE = 256


async def promotion_impact(
    context: MirrorContext, row: StoredMirror, expected: list[Policy] | None = None
) -> PolicyImpact | None:
    """Returns None if the mirror has ended, or some nodes cannot answer yet."""
    catalog, deadline = context.catalog, Deadline(_ESTIMATE_S)
    if row.phase not in FOLLOWING_PHASES or catalog.counters.machine_version < features.ARRIVALS:
        return None
    if drained := drained_subscriptions(row.position):
        return await context.arrivals.of_ended_drain(sorted(drained), deadline)
    return await context.arrivals.of_copies(_copies(catalog, row), row.topics, deadline, expected)


async def refuse_loss_of_last_copy(
    context: MirrorContext, row: StoredMirror, *, is_forced: bool
) -> None:
    """Raises RequestRefused. After a planned promotion, only a drained source keeps no copy. What
    the source's own settings would have deleted too must not stop an automated failover."""
    if is_forced or drained_subscriptions(row.position):
        expected = _copied_policies(context.catalog, row)
        if impact := await promotion_impact(context, row, expected):
            refuse_data_loss(impact, "this promotion")


async def review_ended_drain(run: MirrorRun, report: MirrorPromotion) -> None:
    """Covers the messages that have arrived during the promotion. Raises PromotionStuck."""
    impact = await promotion_impact(run.context, run.current) if run.config.drain else None
    if impact is None or not impact.may_delete_data:
        return
    text = f"unless the queues are used in time, the end of the drain {described_loss(impact)}"
    if not report.allow_data_loss:
        raise PromotionStuck(f"{text}; promote it again to confirm that")
    report.notes.add(message=text)


def _copied_policies(catalog: TopicCatalog, mirror: StoredMirror) -> list[Policy]:
    return [
        policy
        for policy in policies_of(catalog).policies
        if catalog.is_copied(mirror.number, catalog.object_by_name(*identity_of(policy)))
    ]


def _copies(catalog: TopicCatalog, row: StoredMirror) -> Iterator[int]:
    yield from (topic.number for topic in catalog.dedicated_copies(row.number))
    pool = catalog.shared_groups()
    for slot in range(pool.partitions if pool else 0):
        after = 0
        while numbers := catalog.shared_copies(row.number, slot, _TOPICS_PER_PAGE, after):
            yield from numbers
            after = numbers[-1]
