"""Shows why a stream's record fails only to callers who may consume it.

Consumers write the reasons and often quote the record in them.
"""

from __future__ import annotations

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from quorumq.v1 import admin_pb2 as pb


def apply_to_description(
    response: pb.DescribeSubscriptionResponse, context: RequestContext
) -> None:
    info = response.subscription
    for partition in response.partitions:
        _hide_reason(partition.blocking_record, info.topic, info.name, context)


def apply_to_statistics(response: pb.GetStatisticsResponse, context: RequestContext) -> None:
    """All callers share the texts of problems, so a reason is only added to them here."""
    for one in response.subscriptions:
        _hide_reason(one.blocking_record, one.topic, one.name, context)
    for problem in response.problems:
        _hide_reason(problem.blocking_record, problem.topic, problem.subscription, context)
        if reason := problem.blocking_record.reason:
            problem.summary += f": {reason.rstrip('.')}"


def _hide_reason(
    record: pb.BlockingRecord, topic: str, subscription: str, context: RequestContext
) -> None:
    if record.reason and not context.has(Permission(Action.CONSUME, topic, subscription)):
        record.reason = ""
