"""Tracks the proposals of one replica until the log decides them.

A proposal ends in one of three ways:

- It returns the state machine's reply.
- It raises ProposalLost if the log continued in a later term without it. It is certainly not
  stored.
- It raises ProposalOutcomeUnknown if this replica stopped, or skipped its index by installing a
  checkpoint.

Losing leadership does not end a proposal that is in the log, because its entry may still commit.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from cluster.buffers import Encoded
from cluster.errors import ProposalLost, ProposalOutcomeUnknown
from cluster.raft.core import RaftCore
from cluster.raft.messages import Entry

# Returns the data of one entry for all these commands, and its decoded form. The state machine
# must answer that entry with a list of their replies.
Merge = Callable[[list[Any]], tuple[Encoded, object]]
MERGED_COMMANDS_MAX = 64

_Waiter = asyncio.Future[object]


class Proposals:
    """Appends proposals to the log in their order of arrival, and answers their callers.

    Commands that can share an entry wait in `unmerged` until the next turn, before which no entry
    would be sent or written anyway.
    """

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._new_waiter = asyncio.get_running_loop().create_future
        # (term, index, waiters) in proposal order, which is ascending by term and then by index.
        # An index occurs twice if its first entry was overwritten.
        self.pending: deque[tuple[int, int, _Waiter | list[_Waiter]]] = deque()
        self.unmerged: dict[_Waiter, object] = {}
        self._merge: Merge
        self._unmerged_term = 0

    def add(self, data: Encoded, command: object, expected_term: int) -> _Waiter:
        """Appends an entry for one command. Raises what `RaftCore.propose` does."""
        if self.unmerged:
            self.append_merged()
        index = self._core.propose([data], expected_term=expected_term)
        self._core.log.unstable[-1].command = command
        waiter: _Waiter = self._new_waiter()
        self.pending.append((self._core.term, index, waiter))
        return waiter

    def add_mergeable(self, command: object, merge: Merge, expected_term: int) -> _Waiter:
        """Accepts a command for the next merged entry. Raises what `RaftCore.propose` does."""
        self._core.check_proposal(expected_term)
        waiter: _Waiter = self._new_waiter()
        self.unmerged[waiter] = command
        self._merge = merge
        self._unmerged_term = self._core.term
        if len(self.unmerged) >= MERGED_COMMANDS_MAX:
            self.append_merged()
        return waiter

    def append_merged(self) -> None:
        """Appends one entry for the `unmerged` commands, or fails them if their term is over."""
        if not self.unmerged:
            return
        core = self._core
        commands, self.unmerged = self.unmerged, {}
        if core.leadership is None or core.term != self._unmerged_term:
            _fail(list(commands), ProposalLost, "leadership was lost before it reached the log")
            return
        data, decoded = self._merge(list(commands.values()))
        index = core.append_checked([data])
        core.log.unstable[-1].command = decoded
        self.pending.append((core.term, index, list(commands)))

    def resolve(self, entry: Entry, reply: Any) -> None:
        """Answers the proposals that an applied entry decides.

        Terms never decrease along a log, so an unanswered proposal from an earlier term than the
        entry's is lost. Within a term, entries are in proposal order. It is therefore enough to
        examine the oldest proposal, whichever replicas have led since.
        """
        pending = self.pending
        while pending and pending[0][0] < entry.term:
            _, _, waiters = pending.popleft()
            _fail(waiters, ProposalLost, f"the log went on in term {entry.term} without it")
        if not pending or pending[0][1] != entry.index or pending[0][0] != entry.term:
            return
        _, _, waiters = pending.popleft()
        if isinstance(waiters, list):
            for waiter, own_reply in zip(waiters, reply, strict=True):
                if not waiter.done():
                    waiter.set_result(own_reply)
        elif not waiters.done():
            waiters.set_result(reply)

    def abandon(self, why: str) -> None:
        """Fails all proposals with ProposalOutcomeUnknown."""
        while self.pending:
            _, _, waiters = self.pending.popleft()
            _fail(waiters, ProposalOutcomeUnknown, why)
        _fail(list(self.unmerged), ProposalOutcomeUnknown, why)
        self.unmerged.clear()


def _fail(waiters: _Waiter | list[_Waiter], error: type[Exception], why: str) -> None:
    for waiter in waiters if isinstance(waiters, list) else (waiters,):
        if not waiter.done():
            waiter.set_exception(error(why))
