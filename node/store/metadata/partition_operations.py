"""Defines partition operations: the requests that only a partition's leader can answer.

A service registers an operation with `PartitionRouter.offer` and calls it with
`PartitionRouter.ask`. The router retries when the leadership moves, so every operation must be safe
to repeat. An operation changes its partition by calling `propose`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cluster.api import ProposalOutcomeUnknown
from node.base.rpc.errors import RequestRefused, of_reply
from node.partition import commands
from node.store.metadata.topics.model import Topic
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from quorumq.channel import Method

_OPAQUE_COMMANDS = (commands.ChangeGroup, commands.Coordinate)  # Each has only a stamp and bytes.


@dataclass(frozen=True, slots=True)
class PartitionOperation[Q, R]:
    """Pairs an RPC method with the function `run(partition, request)`, which runs on the leader.

    `run` may raise any error that `refused_of` converts. NotLeader, ProposalLost and
    ProposalOutcomeUnknown cause a retry. `changes` means that an attempt may have taken effect even
    though its response was lost. With `relays`, the request goes through another node while this
    one cannot reach the leader.

    A leader on the caller's node receives the caller's own request, which may be sent again or to
    other partitions. `run` must not change it, unless `edits_request` gives each attempt a copy.
    The response belongs to the caller, so `run` must not keep it.

    For a parked instance, `run_parked(shared group, topic, request)` is tried first, without the
    guards. If it returns None, the instance is loaded for `run`. That of a topic without a queue
    may still be empty, and only ParkedAppends can open it.
    """

    method: Method[Q, R]
    run: Callable[[LocalReplica, Q], Awaitable[R]]
    changes: bool = False
    relays: bool = False
    edits_request: bool = False
    run_parked: Callable[[LocalReplica, Topic, Q], Awaitable[R | None]] | None = None


class LeaderNotReady(Exception):
    """An operation raises this if it has done nothing and should be retried shortly."""


class DeletedInDoubt(RequestRefused):
    """The topic was deleted, but an earlier attempt of the change may have taken effect."""


async def propose(local: LocalReplica, command: commands.Command) -> commands.Reply:
    """Proposes a command and returns the state machine's reply. Raises RequestRefused if the
    machine refuses it, or NotLeader, Transferring, Throttled, ProposalLost or
    ProposalOutcomeUnknown.
    """
    local.raft.propose_deferred()  # The command must not overtake earlier acknowledgements.
    data = codec.encode(command)
    # Other commands are decoded, so that the leader applies exactly what its followers do.
    decoded = command if isinstance(command, _OPAQUE_COMMANDS) else None
    reply = await local.group.propose(data, decoded, expected_term=local.group.term)
    if isinstance(reply, commands.CommandRefused):
        raise of_reply(reply)
    assert isinstance(reply, commands.Reply), f"{reply!r} is not a reply of a partition"
    if not local.group.applied_index:  # The caller would take the empty state for the result.
        raise ProposalOutcomeUnknown("the new instance was unloaded, because its term has ended")
    return reply
