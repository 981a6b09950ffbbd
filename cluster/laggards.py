"""Keeps the replicas that catch up with this node's leaders within the limit of their own node.

A *laggard* is a replica that needs a checkpoint, or a learner that lacks committed entries. It
stays one until the whole log has been sent to it. The leader tells the laggard's node regularly how
much is missing (catch_ups.py), and asks that node for a grant before it sends old entries.

What the leader appends meanwhile is ordinary replication, and is added to the laggard's allowance.
The backlog therefore shrinks at the rate of the limit, however fast producers write. The leader
keeps the log that the laggard still needs, which for the same reason never outgrows the backlog.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from google.protobuf.empty_pb2 import Empty

from cluster.calls import PeerCalls
from cluster.catch_ups import GRANT, REPORT
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.group import Group
from cluster.interfaces import PeerError
from cluster.peers import Peers
from cluster.raft.configuration import has_quorum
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
_STUCK_S = 1.0  # without a commit, after which a group is taken to need all its voters
_SILENCES_MAX = 10  # A shorter outage of its node costs a laggard neither its log nor its limit.
_PIN_SLACK_BYTES = 64 << 20


def is_needed(group: Group, replica_id: int, peers: Peers) -> bool:
    """Returns whether the limit must not delay a replica of a group that this node leads."""
    if group.group_id == CONTROLLER_GROUP_ID:
        return True
    core, configuration = group.core, group.configuration
    if not core.progress:
        return False
    # A catch-up holds space on this disk, and a move may be what relieves a full one.
    if peers.node_id in peers.full or peers.need_full_disk(configuration.voters):
        return True
    if not configuration.is_voter(replica_id):
        return False
    others = {
        member: progress
        for member, progress in core.progress.items()
        if member != replica_id
        and peers.has_room(peers.node_of(member))
        and progress.state is not ProgressState.SNAPSHOT
        and not progress.is_paced
    }
    return core.transferee == replica_id or not has_quorum(configuration, others)


class _Laggard:
    def __init__(self, group: Group, replica_id: int, progress: Progress) -> None:
        assert group.core.leadership is not None, f"group {group.group_id} is not led here"
        self.group = group
        self.replica_id = replica_id
        self.progress = progress
        self.fetched = pb.Fetched(held_index=progress.next_index - 1)
        self.is_urgent = False
        self._lead = group.core.leadership
        self._reported = progress.sent_bytes, self._lead.appended_bytes
        self._committed = group.commit_index, asyncio.get_running_loop().time()
        self._backlog_bytes = self._missing_bytes()  # when the copying began
        self._pin: int | None = None

    @property
    def needs_checkpoint(self) -> bool:
        return self.progress.state is ProgressState.SNAPSHOT

    @property
    def is_over(self) -> bool:
        """Whether all committed entries have been sent, or this node no longer leads it."""
        group, progress = self.group, self.progress
        if group.failure is not None or group.core.progress.get(self.replica_id) is not progress:
            return True
        has_all = progress.next_index > group.commit_index
        return has_all and progress.state is ProgressState.REPLICATE

    @property
    def needs_grant(self) -> bool:
        return not self.needs_checkpoint and self.progress.allowance(self._lead.appended_bytes) <= 0

    def judge_urgency(self, peers: Peers) -> None:
        group, now = self.group, asyncio.get_running_loop().time()
        if group.commit_index == group.last_index or group.commit_index != self._committed[0]:
            self._committed = group.commit_index, now
        is_stuck = now - self._committed[1] >= _STUCK_S  # as when a live voter's disk hangs
        self.is_urgent = is_needed(group, self.replica_id, peers) or (
            is_stuck and group.configuration.is_voter(self.replica_id)
        )

    def report(self, *, is_last: bool) -> pb.Lag:
        (sent, appended), now = (
            self._reported,
            (self.progress.sent_bytes, self._lead.appended_bytes),
        )
        self._reported = now
        return pb.Lag(
            group_id=self.group.group_id,
            replica_id=self.replica_id,
            missing_bytes=0 if is_last else self._missing_bytes(),
            sent_bytes=now[0] - sent,
            appended_bytes=now[1] - appended,
            is_urgent=self.is_urgent,
            is_last=is_last,
        )

    def limit(self, *, is_limited: bool) -> None:
        """Starts, continues or ends the pacing, and keeps the log that a paced replica needs."""
        progress = self.progress
        if not is_limited or self.is_urgent:
            progress.unpace()
        elif not progress.is_paced or self.needs_checkpoint:  # A fetch uses up the allowance.
            progress.pace(self._lead.appended_bytes)
        if self._pin is not None:
            self.group.pinned.remove(self._pin)
        self._pin = self._needed_index() if is_limited else None
        if self._pin is not None:
            self.group.pinned.append(self._pin)

    def _needed_index(self) -> int | None:
        """Returns the index after which the log should be kept. A replica that waits for its turn
        gets a later checkpoint instead, and so does one that falls further behind."""
        log, progress = self.group.log, self.progress
        index = progress.match_index if progress.inflight else progress.next_index - 1
        if self.needs_checkpoint:
            index = self.fetched.checkpoint_index
            if not index:
                self._backlog_bytes = self._missing_bytes()
                return None
        kept_bytes = log.bytes_between(index + 1, log.last_index)
        is_gaining = kept_bytes <= self._backlog_bytes + _PIN_SLACK_BYTES
        return index if is_gaining and index + 1 >= log.first_index else None

    def _missing_bytes(self) -> int:
        log = self.group.log
        if not self.needs_checkpoint:
            return log.bytes_between(self.progress.next_index, log.last_index)
        entry_bytes = log.bytes_between(self.fetched.held_index + 1, log.last_index)
        return max(0, entry_bytes) + self.group.snapshots.usage.live_bytes()


@dataclass(slots=True)
class _Receiver:
    """Holds the laggards of one node by replica id, in the order in which they get grants."""

    node_id: int
    is_limited: bool
    laggards: dict[int, _Laggard] = field(default_factory=dict)
    replaying: list[_Laggard] = field(default_factory=list)  # as of the last report


class Laggards:
    """Follows the laggards of the groups that this node leads. `wanted` requests a turn."""

    def __init__(
        self,
        peers: Peers,
        calls: PeerCalls,
        tasks: TaskGroup,
        transfers: Transfers,
        wanted: Callable[[Group], None],
    ) -> None:
        self._peers = peers
        self._calls = calls
        self._tasks = tasks
        self._transfers = transfers
        self._wanted = wanted
        self._receivers: dict[int, _Receiver] = {}

    def notice(self, group: Group) -> None:
        """Checks for new laggards. For learners, call it before the group sends anything."""
        if group.group_id == CONTROLLER_GROUP_ID:
            return
        for replica_id, progress in group.core.progress.items():
            if progress.state is ProgressState.SNAPSHOT or (
                progress.next_index <= group.commit_index
                and replica_id in group.configuration.learners
                and group.log.bytes_between(progress.next_index, group.commit_index)
                > _LAG_BYTES_MIN
            ):
                self._follow(group, replica_id, progress)

    def is_urgent(self, group: Group, replica_id: int) -> bool:
        receiver = self._receivers.get(self._peers.node_of(replica_id))
        laggard = receiver.laggards.get(replica_id) if receiver else None
        return bool(laggard and laggard.is_urgent) or is_needed(group, replica_id, self._peers)

    def _follow(self, group: Group, replica_id: int, progress: Progress) -> None:
        node_id = self._peers.node_of(replica_id)
        if not self._peers.is_alive(node_id):
            return
        if (receiver := self._receivers.get(node_id)) is None:
            # The limit is nearly always the same on all nodes, and the first report corrects this.
            is_limited = bool(self._transfers.limit_bytes_per_s)
            receiver = self._receivers[node_id] = _Receiver(node_id, is_limited)
            self._tasks.start(self._run(receiver), name=f"laggards-{node_id}")
        if (known := receiver.laggards.get(replica_id)) is not None:
            if known.progress is progress:
                return
            known.limit(is_limited=False)  # It is from an earlier term.
        laggard = receiver.laggards[replica_id] = _Laggard(group, replica_id, progress)
        laggard.judge_urgency(self._peers)
        laggard.limit(is_limited=receiver.is_limited)
        receiver.replaying.append(laggard)

    async def _run(self, receiver: _Receiver) -> None:
        loop = asyncio.get_running_loop()
        if not receiver.is_limited:
            await asyncio.sleep(_REPORT_S)  # Most catch-ups are over by then.
        while receiver.laggards:
            interval_s = max(_REPORT_S, len(receiver.laggards) * _REPORT_S_PER_LAGGARD)
            laggards = list(receiver.laggards.values())
            for at in range(0, len(laggards), _LAGS_PER_CALL):
                await self._report(receiver, laggards[at : at + _LAGS_PER_CALL], interval_s)
            receiver.replaying = [
                one for one in receiver.laggards.values() if not one.needs_checkpoint
            ]
            due = loop.time() + interval_s
            while receiver.laggards and loop.time() < due:
                if not await self._ask_grant(receiver):
                    await asyncio.sleep(_IDLE_S if receiver.is_limited else interval_s)
        del self._receivers[receiver.node_id]

    async def _report(
        self, receiver: _Receiver, laggards: list[_Laggard], interval_s: float
    ) -> None:
        peers, node_id = self._peers, receiver.node_id
        is_silent = peers.silent_ticks(node_id) > _SILENCES_MAX * peers.silence_ticks
        is_gone = is_silent or node_id not in peers.nodes
        request = pb.LagRequest(valid_ms=round(1000 * (2 * interval_s + _CALL_TIMEOUT_S)))
        for laggard in laggards:
            if receiver.laggards.get(laggard.replica_id) is not laggard:
                continue  # It was replaced during an earlier call.
            if is_last := is_gone or laggard.is_over:
                del receiver.laggards[laggard.replica_id]
                self._limit(laggard, is_limited=False)
            else:
                laggard.judge_urgency(peers)
                self._limit(laggard, is_limited=receiver.is_limited)
            request.lags.append(laggard.report(is_last=is_last))
        try:
            response = await self._calls.ask(node_id, REPORT, request, timeout_s=_CALL_TIMEOUT_S)
        except PeerError as error:
            logger.debug("node %d takes no report on its catch-ups: %s", node_id, error)
            return
        receiver.is_limited = response.is_limited
        for fetched in response.fetched:
            known = receiver.laggards.get(fetched.replica_id)
            if known is not None and not known.is_over:
                known.fetched = fetched
                self._limit(known, is_limited=receiver.is_limited)

    def _limit(self, laggard: _Laggard, *, is_limited: bool) -> None:
        was_paced = laggard.progress.is_paced
        laggard.limit(is_limited=is_limited)
        if was_paced and not laggard.progress.is_paced:
            self._wanted(laggard.group)

    async def _ask_grant(self, receiver: _Receiver) -> bool:
        """Gets a grant for the first laggard that needs one. Returns False if none was given."""
        laggard = next(
            (one for one in receiver.replaying if one.needs_grant and not one.is_over), None
        )
        if laggard is None:
            return False
        grant = await self._calls.try_ask(receiver.node_id, GRANT, Empty(), _CALL_TIMEOUT_S)
        if grant is None or not grant.size_bytes:
            return False
        laggard.progress.allow(grant.size_bytes)
        self._wanted(laggard.group)
        await asyncio.sleep(0)  # The turn shows whether this laggard needs more.
        return True
