"""Estimates from the settings alone how a planned change can make a queue or topic lose messages.

An operator plans a policy with `length_max` 100 for the queues `orders` and `logs`, and must be
told what that deletes. Only the leaders of a queue's partitions know its messages, and a policy can
match a million queues, so asking all leaders would be too slow. But only a setting that becomes
stricter can delete anything:

    queue    current length_max   planned length_max          request for its leaders
    orders   1,000                100                         length_max = 100
    logs     50                   50 (the lower limit wins)   empty

Each function here takes the current and the planned version of one resource, and returns such a
request. It has no other effect. The caller discards the empty requests and sends the others. If
`orders` holds 250 messages, its leaders answer that 150 would be deleted.

There are two kinds of settings:

- Those that a policy can set are always compared. A version's `values()` returns them, with its
  policies applied, as a dictionary such as {"length_max": 100}.
- A resource's *own settings*, such as compaction and filters, are those that no policy can set.
  They are compared only with `counts_own_settings`. A preview wants that. A check that can refuse
  the change does not, because existing scripts change them without a confirmation.
"""

from __future__ import annotations

from math import inf

from node.messaging.policies import stricter
from node.messaging.policies.change import QueueVersion, TopicVersion
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.subscription_settings import idle_expiry_ms
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1.policies_pb2 import PolicySettings


def request_for_queue(
    current: QueueVersion, planned: QueueVersion, *, now_ms: int, counts_own_settings: bool
) -> PartitionImpactRequest:
    """A queue loses messages through a lower limit, a shorter time to live (TTL), or a filter."""
    limits = stricter.queue_limits(current.values(), planned.values())
    request = PartitionImpactRequest(limits=PolicySettings(**limits))

    # A message can keep the TTL that the queue had when it was stored, so comparing two TTLs is not
    # enough. The `rules` list the earlier TTLs as well, and `set_ttl` compares them all.
    stricter.set_ttl(request, current.settings.rules, planned.settings.rules, now_ms)

    if counts_own_settings:
        # A filter that is added or altered may reject messages that the queue holds now.
        stricter.set_filters(request, current.settings, planned.settings)
    return request


def request_for_topic(
    current: TopicVersion,
    planned: TopicVersion,
    *,
    counts_own_settings: bool,
) -> PartitionImpactRequest:
    """A topic loses messages through a shorter or smaller retention, or through compaction."""
    request = stricter.retention_request(current.values(), planned.values())
    stricter.set_kept_backlog(request, current.effective_settings(), planned.effective_settings())

    # A version's `row` is the topic as its owner configured it, without any policy.
    if counts_own_settings and current.row.settings != planned.row.settings:
        current_own = settings_of(current.row)
        planned_own = settings_of(planned.row)
        # This adds, for example, compaction that is turned on or begins sooner.
        stricter.set_cleanup(request, current_own, planned_own)
    return request


def request_for_stream(current: Subscription, planned: Subscription) -> PartitionImpactRequest:
    """A stream subscription is only a reader's position in a topic. It loses its unread messages
    if it is deleted for being idle, so only a shorter idle expiry matters."""
    current_expiry_ms = idle_expiry_ms(current.settings) or inf  # 0 means that it never expires.
    planned_expiry_ms = idle_expiry_ms(planned.settings) or inf
    if planned_expiry_ms >= current_expiry_ms:
        return PartitionImpactRequest()
    return PartitionImpactRequest(limits=PolicySettings(idle_expiry_ms=int(planned_expiry_ms)))
