"""Recognizes a replica whose committed entries are not those of its leader.

Raft rules this out, unless a majority has forgotten entries. For example, three nodes are restored
from snapshots that are seconds apart, which runs.py cannot notice. If the two older ones elect a
leader before the third starts, that one has *diverged*: it has committed entries that the leader
lacks, or has replaced. It can never follow, because Raft does not truncate committed entries.

Only an entry that differs counts as evidence. A leader has all committed entries and never changes
its log, so this holds for any message of the current term, however late or often it arrives. That a
message ends before the follower's commit index proves nothing.

The evidence does not say which side should continue. The follower therefore only ignores that
leader. If a majority does so, they elect one of themselves, and it is the former leader that has
diverged. A replica is given up only when its opponent leads a majority without it (resumption.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from cluster.calls import PeerCalls, peer_method
from cluster.group import Group
from cluster.interfaces import CorruptEntry, PeerError
from cluster.raft.messages import (
    AppendEntries,
    Entry,
    Heartbeat,
    InstallSnapshot,
    Message,
    PreVote,
    RequestVote,
    TimeoutNow,
)
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_TERM = peer_method("divergence.term", pb.RepairRequest, pb.LogEnd)
_TIMEOUT_S = 3.0
_GATHER_S = 1.0  # A restored node meets the leaders of all its groups at about the same time.
# Its replies still count, so that a new leader can show it the difference.
_IGNORED = (AppendEntries, Heartbeat, InstallSnapshot, PreVote, RequestVote, TimeoutNow)


@dataclass(frozen=True, slots=True)
class Conflict:
    """The log of `group` differs at `index` from that of the replica on the node `node_id`."""

    group: Group
    node_id: int
    index: int


class Divergences:
    """Checks the messages for this node's replicas, and collects the conflicts that they show."""

    def __init__(
        self, calls: PeerCalls, groups: Mapping[int, Group], node_of: Callable[[int], int]
    ) -> None:
        self._calls = calls
        self._groups = groups
        self._node_of = node_of
        self._opponents = WeakKeyDictionary[Group, dict[int, Conflict]]()  # by replica id
        self._pending: dict[Group, Conflict] = {}
        self._has_pending = asyncio.Event()
        # Until the first conflict, the other types of messages need no call of `rejects`.
        self.checked: tuple[type[Message], ...] = (AppendEntries, InstallSnapshot)
        calls.serve(_TERM, self._serve_term)

    def rejects(self, group: Group, message: Message) -> bool:
        """Returns whether the replica must ignore the message."""
        has_opponents = self.checked is _IGNORED
        if has_opponents and (known := self._opponents.get(group, {}).get(message.sender)):
            if type(message) is Heartbeat:  # It still leads.
                self._add_pending(known)
            return isinstance(message, _IGNORED)
        if message.term < group.core.term:
            return False  # A deposed leader may well have other entries.
        if type(message) is AppendEntries:
            is_new = message.prev_log_index > group.core.log.commit_index
            index = 0 if is_new else _conflict_in_append(group, message)
        elif type(message) is InstallSnapshot:
            differs = _contradicts(group, message.snapshot_index, message.snapshot_term)
            index = min(message.snapshot_index, group.commit_index) if differs else 0
        else:
            return False
        if index:
            self._oppose(group, message.sender, index)
        return index > 0

    async def check_catch_up(self, group: Group, sender: int) -> None:
        """Ends a catch-up that would add a leader's entries to others than its own. Such a leader
        has compacted the entries that would show the difference. Raises PeerError."""
        if not (index := group.commit_index):
            return
        term = await self._ask_term(group, self._node_of(sender), index)
        if term and group.failure is None and _contradicts(group, index, term):
            self._oppose(group, sender, index)
            group.core.snapshot_refused()

    async def take_pending(self) -> list[Conflict]:
        """Waits for conflicts. Each comes again for as long as the opponent leads."""
        await self._has_pending.wait()
        await asyncio.sleep(_GATHER_S)
        self._has_pending.clear()
        pending, self._pending = self._pending, {}
        return list(pending.values())

    async def first_difference(self, conflict: Conflict) -> int:
        """Returns the lowest index at which the two logs are known to differ."""
        group = conflict.group
        low, high = 0, conflict.index
        with suppress(PeerError):
            while high - low > 1:
                middle = (low + high) // 2
                theirs = await self._ask_term(group, conflict.node_id, middle)
                ours = _committed_term(group, middle)
                if theirs and ours and theirs != ours:
                    high = middle
                else:
                    low = middle
        return high

    def _oppose(self, group: Group, replica_id: int, index: int) -> None:
        conflict = Conflict(group, self._node_of(replica_id), index)
        text = (
            "group %d: the leader on node %d lacks entry %d as it was committed here; ignoring it"
        )
        logger.error(text, group.group_id, conflict.node_id, index)
        self.checked = _IGNORED
        self._opponents.setdefault(group, {})[replica_id] = conflict
        self._add_pending(conflict)

    def _add_pending(self, conflict: Conflict) -> None:
        self._pending[conflict.group] = conflict
        self._has_pending.set()

    async def _ask_term(self, group: Group, node_id: int, index: int) -> int:
        request = pb.RepairRequest(group_id=group.group_id, index=index)
        return (await self._calls.ask(node_id, _TERM, request, timeout_s=_TIMEOUT_S)).term

    async def _serve_term(self, request: pb.RepairRequest) -> pb.LogEnd:
        group = self._groups.get(request.group_id)
        term = 0 if group is None else _committed_term(group, request.index)
        return pb.LogEnd(index=request.index, term=term)


def _conflict_in_append(group: Group, message: AppendEntries) -> int:
    """Returns the index of a committed entry that the message contradicts, or 0. The message
    must begin within the committed log or at its end."""
    commit_index = group.core.log.commit_index
    previous = message.prev_log_index
    if previous and _contradicts(group, previous, message.prev_log_term):
        return previous
    for entry in message.entries[: commit_index - previous]:
        if _contradicts(group, entry.index, entry.term):
            return entry.index
        # Before and after a restore, two leaders can have had the same term.
        if entry.term == message.term and stored_entry(group, entry.index) not in (None, entry):
            return entry.index
    return 0


def _contradicts(group: Group, index: int, term: int) -> bool:
    """Returns whether a log with this entry must lack one that is committed here. Where the
    entry cannot be compared, it is enough that terms never fall along a log."""
    log = group.core.log
    if index > log.commit_index:
        return log.commit_index > 0 and term < log.term(log.commit_index)
    # Most appends begin at the commit index, whose term is always known.
    if index < log.commit_index and index < log.first_index - 1:
        return term > log.term(log.first_index - 1)
    return term != log.term(index)


def _committed_term(group: Group, index: int) -> int:
    """Returns the term of a committed entry, or 0 if it is not known here."""
    core = group.core
    if group.failure is not None or not 0 < index <= core.log.commit_index:
        return 0
    if index >= core.log.first_index - 1:
        return core.log.term(index)
    if 0 < core.leads_since_index <= index:
        return core.term
    entry = stored_entry(group, index)
    return 0 if entry is None else entry.term


def stored_entry(group: Group, index: int) -> Entry | None:
    """Returns an entry, unless it is deleted, damaged or about to be replaced in the store."""
    if group.failure is not None or index >= group.core.log.unstable_first:
        return None
    try:
        return group.log.entry(index)
    except CorruptEntry:
        return None
