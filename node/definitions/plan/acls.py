"""Grants and revokes ACL entries, in an order in which an interruption is safe."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial

from node.api.provisioning.acl_order import ordered_steps
from node.definitions.plan.planner import Change, Item, Planner
from quorumq.admin import ServiceCalls
from quorumq.v1 import security_pb2 as pb


async def replace_acls(
    planner: Planner,
    calls: ServiceCalls,
    current: Iterable[pb.AclEntry],
    wanted: Collection[pb.AclEntry],
    item_of: Callable[[pb.AclEntry], Item],
) -> None:
    """Grants and revokes entries until `current` equals `wanted`. Stops at the first refusal,
    because each step relies on the earlier ones."""
    steps = ordered_steps(current, wanted)
    planner.unchanged.update(item_of(entry).kind for entry in wanted)
    planner.unchanged.subtract(item_of(step.entry).kind for step in steps if step.is_grant)
    for step in steps:
        run = partial(step.run, calls)
        change = Change("created" if step.is_grant else "removed", run, requests=[step.request])
        if not await planner.attempt(item_of(step.entry), change):
            return
