"""Sums up the estimate of a loss, and puts it into words for errors and reports."""

from __future__ import annotations

from node.base.units import counted
from quorumq.v1.policies_pb2 import PolicyImpact, ResourceImpact

RESOURCES_MAX = 100
SEEK = "seek"  # stands among the settings of a resource whose records are only skipped
MOVE = "move"  # likewise, if they go to another queue
_RESOURCES_NAMED = 3

ALREADY_ACCEPTED = (
    "messages that the queue has already accepted under its former selector and filters are still"
    " delivered, even if they do not match the new ones"
)


def add_up(impact: PolicyImpact, resources: list[ResourceImpact]) -> None:
    """Adds the resources to the totals, and lists those that lose the most messages."""
    for resource in resources:
        impact.deleted_messages += resource.deleted_messages
        impact.deleted_bytes += resource.deleted_bytes
        impact.dead_lettered_messages += resource.dead_lettered_messages
        impact.held_messages += resource.held_messages
        impact.expiring_queues += resource.expires
        impact.incomplete_resources += resource.is_incomplete
    loses_messages = impact.deleted_messages or impact.held_messages
    strands_keys = any(resource.stranded_messages for resource in resources)
    if loses_messages or strands_keys or impact.expiring_queues or impact.incomplete_resources:
        impact.may_delete_data = True
    ranked = sorted(resources, key=lambda one: (-one.deleted_messages, -one.dead_lettered_messages))
    impact.resources.extend(ranked[:RESOURCES_MAX])


def described_loss(impact: PolicyImpact, *, is_conditional: bool = False) -> str:
    """Completes the sentence "this change ..." for an impact that may delete data."""
    is_partial = impact.incomplete_resources or any(
        resource.is_partial for resource in impact.resources
    )
    bound = "up to " if any(resource.is_upper_bound for resource in impact.resources) else ""
    if is_partial:
        bound = "about " if bound else "at least "
    # Dead letters count as a possible loss only if the estimate warns of one.
    has_warning = any(text != ALREADY_ACCEPTED for text in impact.warnings)
    endangered = impact.dead_lettered_messages if has_warning else 0
    parts = []
    causes = {name for resource in impact.resources for name in resource.settings}
    removal = "skip" if SEEK in causes else "move" if MOVE in causes else "delete"
    for verb, count, noun, suffix in (
        (removal, impact.deleted_messages, "message", ""),
        ("let", impact.expiring_queues, "unused queue", " expire"),
        ("dead-letter", endangered, "message", " that the target may not keep"),
    ):
        if count:
            action = f"would {verb}" if is_conditional else f"{verb}s"
            parts.append(f"{action} {bound}{counted(count, noun)}{suffix}")
    if count := impact.held_messages:
        parts.append(f"may delete {counted(count, 'message')} that consumers hold, if returned")
    if count := sum(resource.stranded_messages for resource in impact.resources):
        parts.append(f"may revive deleted keys among {counted(count, 'compacted record')}")
    unreachable = impact.incomplete_resources - impact.unexamined_resources
    if unreachable > 0:
        parts.append(f"may delete data of {counted(unreachable, 'unreachable resource')}")
    if impact.resources:
        names = [repr(resource.queue or resource.topic) for resource in impact.resources]
        more = " and others" if len(names) > _RESOURCES_NAMED else ""
        summary = " and ".join(parts) or "may delete messages"
        parts = [f"{summary} (in {', '.join(names[:_RESOURCES_NAMED])}{more})"]
    if count := impact.unexamined_resources:
        parts.append(f"may delete data of {counted(count, 'unexamined resource')}")
    return " and ".join(parts) or "may delete messages"
