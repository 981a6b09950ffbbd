"""Validates the acknowledgements of a transaction on any node, and groups them by partition."""

from __future__ import annotations

from collections.abc import Sequence

from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.queue.session.settlements import plan_settlements
from node.partition.queues.turn import GiveUp, QueueAcks
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from quorumq.v1 import messaging_pb2 as pb


def acks_by_partition(
    router: PartitionRouter,
    topic: Topic,
    subscription: Subscription,
    settlements: Sequence[pb.Settlement],
) -> dict[int, QueueAcks]:
    """Raises RequestRefused if a settlement is malformed, or cannot be part of a transaction."""
    if subscription.kind is not SubscriptionKind.QUEUE:
        text = f"{subscription.name} is of kind STREAM: commit a position instead"
        raise bad_request("subscription", text)
    for number, one in enumerate(settlements):
        if one.WhichOneof("action") not in ("ack", "dead_letter"):
            text = "must be ack or dead_letter in a transaction"
            raise bad_request(f"settlements[{number}].action", text)
        # Without them, the transaction could not tell that a part of the lease has expired.
        if not (one.ranges or one.receipts):
            raise bad_request(f"settlements[{number}].ranges", "are required in a transaction")
    plan = plan_settlements(router, topic, subscription.subscription_id, settlements)
    if any(result.outcome for result in plan.results):
        raise RequestRefused("LEASE_LOST", "a range has more records than any lease")
    failed_attempts_max = settings_with_policies(router.catalog, subscription).failed_attempts_max
    found = {}
    for partition, (only_round,) in plan.rounds.items():
        request = only_round.request
        given_up = tuple(
            GiveUp(one.lease_id, one.first, one.count, one.reason, one.headers)
            for one in request.given_up
        )
        found[partition] = QueueAcks(
            subscription.subscription_id, failed_attempts_max, tuple(request.settled), given_up
        )
    return found
