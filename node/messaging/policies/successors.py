"""Finds the TTL policies that take over the queues of a deleted or changed policy.

These *successors* inherit its history of TTLs, so that waiting messages keep the TTL under which
they were stored.
"""

from __future__ import annotations

from node.base.rpc.call import Deadline
from node.base.work.pace import paced
from node.messaging.policies.topic_scans import all_topics
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.earlier_ttls import keeps_history
from node.store.metadata.policies.matching import PolicySet
from node.store.metadata.policies.subjects import queue_subject
from quorumq.v1.policies_pb2 import Policy


async def ttl_successors(
    catalog: TopicCatalog, former: Policy, after: PolicySet, deadline: Deadline
) -> list[Policy]:
    """Returns the other policies with a TTL history that apply to a queue which `former` matched.

    If the search is not complete at the deadline, it returns all that could.
    """
    candidates = {
        policy.name: policy
        for policy in after.policies
        if (policy.namespace, policy.is_operator) == (former.namespace, former.is_operator)
        and policy.name != former.name
        and keeps_history(policy)
        and not policy.mirrors  # A change would take the policy from its mirror.
    }
    if not candidates:
        return []
    only_former = PolicySet([former])
    names = set()
    async for topic in all_topics(catalog, former.namespace):
        if not deadline.left_s():
            return list(candidates.values())
        async for row in paced(catalog.queues_of(topic.number)):
            subject = queue_subject(catalog, row)
            # A match is a pair of the ordinary policy and the operator policy.
            successor = after.matching(subject)[former.is_operator]
            if successor is not None and any(only_former.matching(subject)):
                names.add(successor.name)
    return [policy for policy in candidates.values() if policy.name in names]
