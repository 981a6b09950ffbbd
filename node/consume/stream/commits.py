"""The commits of a consumer of a stream subscription, on their way to the partitions."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from itertools import groupby

from cluster.tasks import TaskGroup
from node.consume.consumer_stream import ConsumerStream
from node.consume.stream.feed import StreamFeed
from node.rpc.call import Deadline
from quorumq.v1 import messaging_pb2 as pb

COMMITS_MAX = 1_000  # unanswered commits of a consumer: it is read no further
_RETRY_S = 0.1


class StreamCommits:
    """Each is answered once. No partition waits for another one. `commit_one` asks the leader."""

    def __init__(
        self,
        stream: ConsumerStream,
        feed: StreamFeed,
        tasks: TaskGroup,
        commit_one: Callable[[pb.CommitPosition], Awaitable[pb.CommitResult]],
    ) -> None:
        self._stream = stream
        self._feed = feed
        self._tasks = tasks
        self._commit_one = commit_one
        self._waiting: dict[int, deque[pb.CommitPosition]] = {}  # by partition, unanswered
        # By partition: the last one that was refused as retriable, unless a later one is stored.
        self._refused: dict[int, pb.CommitPosition] = {}
        self._unanswered = 0
        self._answered = asyncio.Event()  # set for a moment

    async def add(self, commit: pb.CommitPosition) -> None:
        """Waits while too many are unanswered."""
        while self._unanswered >= COMMITS_MAX:
            await self._answered.wait()
        self._feed.asked(commit.partition, _generation(commit), commit.position)
        self._unanswered += 1
        waiting = self._waiting.get(commit.partition)
        if waiting is not None:
            waiting.append(commit)
            return
        self._waiting[commit.partition] = deque([commit])
        self._tasks.start(self._commit_all(commit.partition), name=f"commit {commit.partition}")

    async def all_answered(self) -> None:
        while self._unanswered:
            await self._answered.wait()

    async def finish(self, partition: int, deadline: Deadline) -> None:
        """Returns when its commits are answered. A consumer that has closed can not repeat the last
        one, so that is done here: until it is stored or refused for good, or the time is over."""
        while partition in self._waiting:
            await self._answered.wait()
        last = self._refused.pop(partition, None)
        while last is not None and deadline.left_s():
            if not (await self._commit_one(last)).error.retriable:
                return
            await asyncio.sleep(_RETRY_S)

    async def _commit_all(self, partition: int) -> None:
        """One at a time: those that came meanwhile are one, the last. If there is something wrong
        with that, the one before it counts. If the partition does not answer, that is said of all:
        to ask for each would take minutes."""
        waiting = self._waiting[partition]
        while waiting:
            generation, same = next(groupby(waiting, _generation))
            count = len(list(same))
            last = waiting[count - 1]
            result = await self._commit_one(last)
            if result.HasField("error") and not result.error.retriable:
                del waiting[count - 1]
                count = 1
            else:
                for _ in range(count):
                    waiting.popleft()
            if not result.HasField("error"):
                self._feed.committed(partition, generation, result.position)
                self._refused.pop(partition, None)
            elif result.error.retriable:
                if generation is None and (owned := self._feed.owned.get(partition)):
                    last.generation = owned.generation
                if last.HasField("generation"):  # else a late repeat could undo a later owner's
                    self._refused[partition] = last
            for _ in range(count):
                self._stream.say(committed=pb.Committed(result=result))
            await self._stream.room_for_answers()
            self._unanswered -= count
            self._answered.set()
            self._answered.clear()
        del self._waiting[partition]


def _generation(commit: pb.CommitPosition) -> int | None:
    return commit.generation if commit.HasField("generation") else None
