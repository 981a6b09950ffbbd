"""Forwards a stream consumer's commits to the leaders of its partitions."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import groupby

from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.background.timing import RETRY_S
from node.base.rpc.call import Deadline
from node.delivery.consumer_stream import ConsumerStream
from node.delivery.stream.feed import StreamFeed
from quorumq.v1 import messaging_pb2 as pb

COMMITS_MAX = 1_000  # A consumer with this many unanswered commits is not read further.


@dataclass(eq=False)
class StreamCommits:
    """Answers each commit once, and partitions independently. `commit_one` calls the leader."""

    stream: ConsumerStream
    feed: StreamFeed
    tasks: TaskGroup
    commit_one: Callable[[pb.CommitPosition], Awaitable[pb.CommitResult]]

    def __post_init__(self) -> None:
        # This has the unanswered commits by partition.
        self._waiting = Coalescer(self.tasks, "commit", self._commit_next)
        # By partition: the last one that was refused as retriable, unless a later one is stored.
        self._refused: dict[int, pb.CommitPosition] = {}
        self._unanswered = 0
        self._answered = asyncio.Event()  # only pulsed

    async def add(self, commit: pb.CommitPosition) -> None:
        """Queues a commit, and blocks while too many are unanswered."""
        while self._unanswered >= COMMITS_MAX:
            await self._answered.wait()
        self.feed.commit_requested(commit.partition, _generation(commit), commit.position)
        self._unanswered += 1
        self._waiting[commit.partition].append(commit)

    async def all_answered(self) -> None:
        while self._unanswered:
            await self._answered.wait()

    async def finish(self, partition: int, deadline: Deadline) -> None:
        """Waits for the partition's results. A consumer that has closed cannot retry its last
        commit, so this does, until it is stored, fails permanently or the deadline passes."""
        while partition in self._waiting:
            await self._answered.wait()
        last = self._refused.pop(partition, None)
        while last is not None and deadline.left_s():
            if not (await self.commit_one(last)).error.retriable:
                return
            await asyncio.sleep(RETRY_S)

    async def _commit_next(self, partition: int, waiting: deque[pb.CommitPosition]) -> None:
        """Sends only the last of the waiting commits, and the one before it if that is invalid. A
        retriable error answers all of them, because trying each would take minutes."""
        generation, same = next(groupby(waiting, _generation))
        count = len(list(same))
        last = waiting[count - 1]
        result = await self.commit_one(last)
        if result.HasField("error") and not result.error.retriable:
            del waiting[count - 1]
            count = 1
        else:
            for _ in range(count):
                waiting.popleft()
        if not result.HasField("error"):
            self.feed.committed(partition, generation, result.position)
            self._refused.pop(partition, None)
        elif result.error.retriable:
            if generation is None and (owned := self.feed.owned.get(partition)):
                last.generation = owned.generation
            if last.HasField("generation"):  # Or a retry could undo a later owner's commit.
                self._refused[partition] = last
        for _ in range(count):
            self.stream.send(committed=pb.Committed(result=result))
        await self.stream.until_responses_drain()
        self._unanswered -= count
        self._answered.set()
        self._answered.clear()


def _generation(commit: pb.CommitPosition) -> int | None:
    return commit.generation if commit.HasField("generation") else None
