"""Keeps the replicas that catch up with this node's leaders within the limit of their own node.

A *laggard* is a replica that needs a checkpoint, or a learner that lacks committed entries. It
stays one until the whole log has been sent to it. A new node can have laggards of many leaders at
once, so no leader can enforce that node's rate limit alone. Each leader therefore asks the node
(catch_ups.py) for a *grant*, which is permission to send some bytes of old entries.

For example, a learner on node 4 lacks 1 MiB of a log that this node leads:

    this node                                         node 4
    notices the learner, and holds back old entries
    reports that 1 MiB is missing                     responds that it has a limit
    asks for a grant                                  grants 128 KiB when its limit allows
    sends 128 KiB, and asks again                     ...
    sends the rest, and reports that it has finished

What the leader appends meanwhile is ordinary replication, and needs no grant. The backlog therefore
shrinks at the rate of the limit, however fast producers write. The leader keeps the log that the
laggard still needs (laggard.py), which for the same reason never outgrows the backlog.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from google.protobuf.empty_pb2 import Empty

from cluster.calls import PeerCalls
from cluster.catch_up_urgency import is_needed
from cluster.catch_ups import GRANT, REPORT
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.group import Group
from cluster.interfaces import PeerError
from cluster.laggard import Laggard
from cluster.peers import Peers
from cluster.raft.progress import Progress, ProgressState
from cluster.tasks import TaskGroup
from cluster.transfers import Transfers
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_LAG_BYTES_MIN = 16 << 10  # A learner that lacks less is not worth a call.
_REPORT_S = 0.25
_REPORT_S_PER_LAGGARD = 0.0005  # Thousands are reported less often.
_LAGS_PER_CALL = 200
_CALL_TIMEOUT_S = 2.0
_IDLE_S = 0.02  # between checks for a laggard that has used up its allowance
_SILENCES_MAX = 10  # A shorter outage of its node costs a laggard neither its log nor its limit.


@dataclass(slots=True)
class _Receiver:
    """Describes another node that has laggards. One task serves it for as long as it has any."""

    node_id: int
    is_limited: bool  # whether that node has a rate limit
    laggards: dict[int, Laggard] = field(default_factory=dict)  # by replica id
    # Those that needed no checkpoint at the last report, and newer ones. The first is served first.
    grant_order: list[Laggard] = field(default_factory=list)


class Laggards:
    """Follows the laggards of the groups that this node leads.

    `request_turn` makes the host process a group soon, so that it sends what it now may.
    """

    def __init__(
        self,
        peers: Peers,
        calls: PeerCalls,
        tasks: TaskGroup,
        transfers: Transfers,
        request_turn: Callable[[Group], None],
    ) -> None:
        self._peers = peers
        self._calls = calls
        self._tasks = tasks
        self._transfers = transfers
        self._request_turn = request_turn
        self._receivers: dict[int, _Receiver] = {}  # by node id

    def is_urgent(self, group: Group, replica_id: int) -> bool:
        """Returns whether the limit must not delay a replica, which need not be a known laggard."""
        receiver = self._receivers.get(self._peers.node_of(replica_id))
        laggard = receiver.laggards.get(replica_id) if receiver else None
        if laggard is not None and laggard.is_urgent:
            return True
        return is_needed(group, replica_id, self._peers)

    # --- finding laggards ------------------------------------------------------------------------

    def notice(self, group: Group) -> None:
        """Checks for new laggards. For learners, call it before the group sends anything."""
        if group.group_id == CONTROLLER_GROUP_ID:
            return
        for replica_id, progress in group.core.progress.items():
            needs_checkpoint = progress.state is ProgressState.SNAPSHOT
            is_behind = progress.next_index <= group.commit_index
            if needs_checkpoint:
                self._follow(group, replica_id, progress)
            elif is_behind and replica_id in group.configuration.learners:
                lag_bytes = group.log.bytes_between(progress.next_index, group.commit_index)
                if lag_bytes > _LAG_BYTES_MIN:
                    self._follow(group, replica_id, progress)

    def _follow(self, group: Group, replica_id: int, progress: Progress) -> None:
        node_id = self._peers.node_of(replica_id)
        if not self._peers.is_alive(node_id):
            return
        receiver = self._receivers.get(node_id) or self._add_receiver(node_id)
        known = receiver.laggards.get(replica_id)
        if known is not None:
            if known.progress is progress:
                return
            known.lift_limit()  # It is from an earlier term.
        laggard = Laggard(group, replica_id, progress)
        laggard.update_urgency(self._peers)
        if receiver.is_limited:
            laggard.apply_limit()
        else:
            laggard.lift_limit()
        receiver.laggards[replica_id] = laggard
        receiver.grant_order.append(laggard)

    def _add_receiver(self, node_id: int) -> _Receiver:
        # The limit is nearly always the same on all nodes, and the first report corrects this.
        receiver = _Receiver(node_id, is_limited=bool(self._transfers.limit_bytes_per_s))
        self._receivers[node_id] = receiver
        self._tasks.start(self._serve(receiver), name=f"laggards-{node_id}")
        return receiver

    async def _serve(self, receiver: _Receiver) -> None:
        """Alternates between reports and grants, until the node has no laggard left."""
        if not receiver.is_limited:
            await asyncio.sleep(_REPORT_S)  # Most catch-ups are over by then.
        while receiver.laggards:
            interval_s = max(_REPORT_S, len(receiver.laggards) * _REPORT_S_PER_LAGGARD)
            await self._report_all(receiver, interval_s)
            await self._get_grants_for(receiver, interval_s)
        del self._receivers[receiver.node_id]

    # --- reports ---------------------------------------------------------------------------------

    async def _report_all(self, receiver: _Receiver, interval_s: float) -> None:
        laggards = list(receiver.laggards.values())
        for start in range(0, len(laggards), _LAGS_PER_CALL):
            await self._report(receiver, laggards[start : start + _LAGS_PER_CALL], interval_s)
        remaining = receiver.laggards.values()
        receiver.grant_order = [laggard for laggard in remaining if not laggard.needs_checkpoint]

    async def _report(
        self, receiver: _Receiver, laggards: list[Laggard], interval_s: float
    ) -> None:
        node_id = receiver.node_id
        is_node_gone = self._is_gone(node_id)
        valid_s = 2 * interval_s + _CALL_TIMEOUT_S
        request = pb.LagRequest(valid_ms=round(1000 * valid_s))
        for laggard in laggards:
            if receiver.laggards.get(laggard.replica_id) is not laggard:
                continue  # It was replaced during an earlier call.
            is_last = is_node_gone or laggard.is_over
            if is_last:
                del receiver.laggards[laggard.replica_id]
                self._update_limit(laggard, is_limited=False)
            else:
                laggard.update_urgency(self._peers)
                self._update_limit(laggard, is_limited=receiver.is_limited)
            request.lags.append(laggard.next_report(is_last=is_last))
        try:
            response = await self._calls.ask(node_id, REPORT, request, timeout_s=_CALL_TIMEOUT_S)
        except PeerError as error:
            logger.debug("node %d takes no report on its catch-ups: %s", node_id, error)
            return
        self._handle_response(receiver, response)

    def _is_gone(self, node_id: int) -> bool:
        peers = self._peers
        is_silent = peers.silent_ticks(node_id) > _SILENCES_MAX * peers.silence_ticks
        return is_silent or node_id not in peers.nodes

    def _handle_response(self, receiver: _Receiver, response: pb.LagResponse) -> None:
        receiver.is_limited = response.is_limited
        for fetched in response.fetched:
            laggard = receiver.laggards.get(fetched.replica_id)
            if laggard is not None and not laggard.is_over:
                laggard.fetched = fetched
                self._update_limit(laggard, is_limited=receiver.is_limited)

    def _update_limit(self, laggard: Laggard, *, is_limited: bool) -> None:
        was_paced = laggard.progress.is_paced
        if is_limited:
            laggard.apply_limit()
        else:
            laggard.lift_limit()
        if was_paced and not laggard.progress.is_paced:
            self._request_turn(laggard.group)

    # --- grants ----------------------------------------------------------------------------------

    async def _get_grants_for(self, receiver: _Receiver, duration_s: float) -> None:
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + duration_s
        while receiver.laggards and loop.time() < ends_at:
            was_granted = await self._get_grant(receiver)
            if not was_granted:
                await asyncio.sleep(_IDLE_S if receiver.is_limited else duration_s)

    async def _get_grant(self, receiver: _Receiver) -> bool:
        """Gets a grant for the first laggard that needs one. Returns False if none was given."""
        waiting = (one for one in receiver.grant_order if one.needs_grant and not one.is_over)
        laggard = next(waiting, None)
        if laggard is None:
            return False
        grant = await self._calls.try_ask(receiver.node_id, GRANT, Empty(), _CALL_TIMEOUT_S)
        if grant is None or not grant.size_bytes:
            return False
        laggard.progress.allow(grant.size_bytes)
        self._request_turn(laggard.group)
        await asyncio.sleep(0)  # The turn shows whether this laggard needs more.
        return True
