"""Deletes a queue for its clients, and leaves its dead letters in a remnant.

An automatic deletion may be due while dead letters wait for a target that never comes. Postponing
it would leave the queue bound and growing, and carrying it out would lose the letters. Moving them
elsewhere would end their retries. The catalog therefore only takes away the queue's name, bindings
and limits. What is left, the *remnant*, goes on offering the letters to their target:

    the deletion would remove     the remnant is
    the topic `jobs`              the same subscription in the topic `_deleted.jobs.17`
    only the subscription `jobs`  the subscription `_deleted.jobs.42` in the same topic

No protocol's name maps to a topic that begins with `_`, and the topic's former name keeps its deny
entries. A remnant delivers nothing. Its idle expiry discards its other messages, and deletes it
once its last letter has gone (delivery/dead_letters/check.py).
"""

from __future__ import annotations

from dataclasses import replace
from enum import Enum, auto

from node.store.metadata.events.resources import Target
from node.store.metadata.former_queues import (
    allows_remnants,
    is_remnant,
    with_former_queue,
)
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.commands import AlterSubscription, DeleteSubscription, DeleteTopic
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.subscription_settings import IDLE_EXPIRY_MS_MIN, QueueRules
from node.v1.definitions_pb2 import FormerQueue
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import (
    DEAD_LETTER_STRATEGY_AT_MOST_ONCE,
    QUEUE_OVERFLOW_REJECT_PUBLISH,
    QueueConfig,
)

type Deletion = DeleteTopic | DeleteSubscription


class DeletionPlan(Enum):
    """Says how a deletion that is due deals with a queue's dead letters."""

    DELETE_ALL = auto()  # None of them is on its way to a target, and no more can arise.
    SPARE_LETTERS = auto()
    POSTPONE = auto()


def sparing_letters(catalog: MirrorTables, deletion: Deletion) -> Deletion:
    """Returns the command that makes remnants of the queues which `deletion` would remove. During
    an upgrade, that is still `deletion` itself."""
    if not allows_remnants(catalog):
        return deletion
    if isinstance(deletion, DeleteTopic):
        topic = catalog.topic_by_id(deletion.topic_id)
        rows = catalog.queues_of(topic.number) if topic else []
        # The publishers that `if_empty` has held up must not be told that their message is stored.
        refuses = bool(deletion.closed)
    else:
        row = catalog.subscription_by_id(deletion.subscription_id)
        rows = [row] if row else []
        refuses = False
    remnants = tuple(
        AlterSubscription(
            subscription_id=row.subscription_id,
            settings_version=row.settings_version,
            settings=row.settings if is_remnant(row) else _settings(catalog, row, refuses=refuses),
        )
        for row in rows
    )
    return replace(deletion, remnants=remnants)


def _settings(catalog: MirrorTables, row: Subscription, *, refuses: bool) -> bytes:
    """Returns a remnant's settings. No policy applies to it, so they name its present target."""
    settings = settings_with_policies(catalog, row)
    rules = settings.rules or QueueRules()
    declared = QueueConfig(
        dead_letter_exchange=rules.dead_letter_exchange,
        dead_letter_routing_key=rules.dead_letter_routing_key,
    )
    if settings.drops_dead_letters:
        declared.dead_letter_strategy = DEAD_LETTER_STRATEGY_AT_MOST_ONCE
    if refuses:
        declared.length_max = 0
        declared.overflow = QUEUE_OVERFLOW_REJECT_PUBLISH
    config = SubscriptionConfig.FromString(row.settings)
    config.ClearField("policy")
    config.declared.CopyFrom(declared)
    config.idle_expiry_ms = IDLE_EXPIRY_MS_MIN
    target = Target.of_subscription(catalog, row.subscription_id)
    assert target is not None, f"{row.subscription_id} has no topic"
    former = FormerQueue(name=target.resource().name)
    return with_former_queue(config.SerializeToString(deterministic=True), former)
