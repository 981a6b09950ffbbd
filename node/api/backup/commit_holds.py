"""Answers the call with which a backup delays the commits of transactions."""

from __future__ import annotations

from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request
from node.messaging.transactions.holds import CommitHolds
from node.v1 import backup_pb2 as pb


async def hold_commits(
    holds: CommitHolds, request: pb.HoldCommitsRequest, call: Call
) -> pb.HoldCommitsResponse:
    if not request.holder:
        raise bad_request("holder", "is required")
    deadline = Deadline.of(call)
    if not request.duration_ms:
        await holds.release(request.holder, deadline, was_held=request.has_coordinators)
        return pb.HoldCommitsResponse()
    is_held = await holds.hold(request.holder, request.duration_ms, deadline)
    return pb.HoldCommitsResponse(has_coordinators=is_held)
