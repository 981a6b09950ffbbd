"""Commits the transactions that a protocol adapter has buffered on this node.

Only the caller asks for the outcome of such a transaction. If one log entry can hold it, it
therefore needs no coordinator (single_entry.py). Otherwise it runs as the only step of a *session*,
which is a name that a coordinator knows it by.

Transactions that begin to commit in the same iteration of the event loop are merged (merging.py).
None waits for another, and a busy node merges more of them because its iterations are longer.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from functools import partial

from cluster.api import RandomSource
from cluster.tasks import TaskGroup
from node.base.background.timing import QUICK_RETRY_S
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.messaging.transactions.coordinators import Caller, Coordinators
from node.messaging.transactions.merging import MergedWork, shape_of
from node.messaging.transactions.single_entry import SingleEntryCommits
from node.messaging.transactions.steps import StepRunner, commit_with_retries
from node.messaging.transactions.work import StepWork
from node.partition.coordinator.rows import session_key
from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import transactions_pb2 as pb

# Further commits spread over all coordinators, each of which limits its unfinished transactions.
_OWN_COORDINATOR_COMMITS_MAX = 256

_Outcome = bool | errors.Error  # False asks each member of a merged transaction to try by itself.


@dataclass(slots=True)
class CommitTerms:
    """Describes a commit apart from its work. A `session` replaces one of the node's choice."""

    principal: str
    deadline: Deadline
    timeout_ms: int
    session: str = ""


@dataclass(slots=True)
class _Merge:
    """A merged transaction, which takes members until its task begins."""

    work: MergedWork
    terms: CommitTerms
    task: asyncio.Task[_Outcome]


@dataclass(eq=False, repr=False)
class BufferedCommits:
    """Serves one node. A commit continues when its caller leaves."""

    steps: StepRunner
    single_entry: SingleEntryCommits
    coordinators: Coordinators
    counters: NodeCounters
    random: RandomSource
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._merges: dict[Hashable, _Merge] = {}  # that take members, by principal and shape
        self._idle_sessions: list[tuple[str, int]] = []  # each with its last number
        self._coordinated_commits = 0

    def new_session(self) -> str:
        return f"{self.random.randrange(0, 1 << 128):032x}"

    async def commit(self, work: StepWork, terms: CommitTerms) -> None:
        """Commits work that `StepRunner.accept` has just returned. Raises RequestRefused, which is
        retriable only if nothing has taken effect."""
        if not terms.session and (merge := self._join(work, terms)) is not None:
            if await self.steps.result_of(merge.task, work, terms.deadline, retriable=False):
                return
            self.steps.admit(work)
        task = self._start(partial(self._commit_alone, work, terms))
        await self.steps.result_of(task, work, terms.deadline, retriable=False)

    def _join(self, work: StepWork, terms: CommitTerms) -> _Merge | None:
        """Adds the work to a merged transaction, unless it cannot be part of any."""
        if (shape := shape_of(work)) is None:
            return None
        key = terms.principal, shape
        merge = self._merges.get(key)
        if merge is None or not merge.work.add(work):
            task = self._start(lambda: self._commit_merged(key, started))
            started = self._merges[key] = _Merge(MergedWork(work), terms, task)
            return started
        if terms.deadline.left_s() > merge.terms.deadline.left_s():
            merge.terms = terms
        return merge

    def _start(self, commit: Callable[[], Awaitable[bool]]) -> asyncio.Task[_Outcome]:
        return self.tasks.start(_outcome_of(commit), name="commit transaction")

    async def _commit_merged(self, key: Hashable, merge: _Merge) -> bool:
        """Returns False if several members have not committed, and never will."""
        if self._merges.get(key) is merge:
            del self._merges[key]
        first, *others = merge.work.members
        if not others:
            return await self._commit_alone(first, merge.terms)
        work = merge.work.build(self.random)
        if self.single_entry.fits(work):
            if not await self.single_entry.commit_alone(work, merge.terms.deadline):
                return False
        else:
            try:
                await self._coordinate(work, merge.terms, fits_entry=False)
            except RequestRefused as refused:
                if refused.reason == "TRANSACTION_ABORTED":
                    return False
                raise
        self.counters.transactions_begun += len(others)
        self.counters.transactions_committed += len(others)
        return True

    async def _commit_alone(self, work: StepWork, terms: CommitTerms) -> bool:
        """Returns True, or raises the reason for which the transaction has not committed."""
        fits_entry = self.single_entry.fits(work)
        # Schedules and the nodes of transient queues may ask the coordinator for the outcome.
        if fits_entry and not (work.transient or terms.session):
            if await self.single_entry.commit_alone(work, terms.deadline):
                return True
            fits_entry = False
        await self._coordinate(work, terms, fits_entry=fits_entry)
        return True

    async def _coordinate(self, work: StepWork, terms: CommitTerms, *, fits_entry: bool) -> None:
        """Runs the work as one step, and repeats that until its outcome is known."""
        session, number = (terms.session, 0) if terms.session else self._take_session(terms)
        caller = Caller(session_key(terms.principal, session), terms.principal)
        step = pb.TransactRequest(
            number=number + 1, end=pb.TRANSACTION_END_COMMIT, timeout_ms=terms.timeout_ms
        )
        attempt = partial(
            self.steps.attempt, caller, step, work, terms.deadline, fits_entry=fits_entry
        )
        self._coordinated_commits += 1
        try:
            response = await commit_with_retries(attempt, terms.deadline, QUICK_RETRY_S)
        finally:
            self._coordinated_commits -= 1
        # A session can be reused once its commit has reached all partitions.
        if response.state == pb.TRANSACTION_STATE_COMMITTED and not terms.session:
            self._idle_sessions.append((session, step.number))

    def _take_session(self, terms: CommitTerms) -> tuple[str, int]:
        """Returns an unused session and its last number."""
        session, number = self._idle_sessions.pop() if self._idle_sessions else ("", 0)
        return self._placed(session or self.new_session(), terms.principal), number

    def _placed(self, session: str, principal: str) -> str:
        """Returns the session, or a variant of it that belongs to this node's own coordinator.

        Variants differ in their last two digits. New sessions would each leave a row behind.
        """
        stem = session[:-2]
        if self._coordinated_commits >= _OWN_COORDINATOR_COMMITS_MAX:
            return stem + stem[:2]  # These digits are random, and so is the coordinator.
        variants = (f"{stem}{ending:02x}" for ending in range(256))
        chosen = self.coordinators.choose_session(
            itertools.chain([session], variants), partial(session_key, principal)
        )
        return chosen or session


async def _outcome_of(commit: Callable[[], Awaitable[bool]]) -> _Outcome:
    """Runs a commit and returns its error, because its callers may have left."""
    try:
        return await commit()
    except RequestRefused as refused:
        if refused.error.outcome_known:
            return refused.error
        message = refused.error.message
    except Exception as error:  # `refused_of` logs the bug.
        message = refused_of(error).error.message
    # A repeat would be another transaction, and could commit the work a second time.
    return RequestRefused("OUTCOME_UNKNOWN", message, retriable=False).error
