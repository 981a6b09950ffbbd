"""Defines the patterns of AMQP 0-9-1, which `amqp_client/patterns.go` runs and times."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import dataclass
from enum import Enum, auto

from bench.cluster import ClusterFailed
from bench.compare.amqp_driver import AmqpDriver, DrivenQueue, RabbitmqAmqpNodes
from bench.compare.amqp_workloads import UNCONFIRMED_MAX
from bench.compare.driver import NamedDriver
from bench.compare.patterns.sizes import SIZES, UNIT, Size
from bench.compare.workloads import ComparedWorkload, WorkerDrain

_DECLARATIONS_MAX = 100
_SHORT_BACKLOG = 1_900  # It stays below the length limit of a `short` queue.


class _OtherQueue(Enum):
    """Where the second queue of a pattern is led. quorumq starts with a Raft group on each node, so
    two queues with one leader are in one group. RabbitMQ leads all queues on its client's node."""

    NONE = auto()
    SAME_NODE = auto()
    OTHER_NODE = auto()


@dataclass(frozen=True)
class _Pattern:
    """`command` and `kind` are names in main.go."""

    name: str
    title: str
    command: str
    kind: str = ""
    has_backlog: bool = True
    other: _OtherQueue = _OtherQueue.NONE


_PATTERNS = (
    _Pattern("requeue", "Nack until redelivery", "requeue", "unlimited", has_backlog=False),
    _Pattern("requeue-some", "Workers that requeue 5%", "requeue-some"),
    _Pattern(
        "dead-letter",
        "Reject until the dead letter arrives",
        "dead-letter",
        "dead-lettered",
        other=_OtherQueue.OTHER_NODE,
    ),
    _Pattern("length-limit", "Workers under a length limit", "consume", "short"),
    _Pattern("single-active", "Single active consumer", "consume", "single-active"),
    _Pattern("declare-each", "Declare and publish", "declare-each", has_backlog=False),
    _Pattern("get-and-count", "Get, ack and read the depth", "get-and-count"),
    _Pattern("commit-ack", "Transaction with an ack", "commit-ack"),
    _Pattern(
        "commit-forward",
        "Transaction with an ack and a publish, in one Raft group",
        "commit-forward",
        other=_OtherQueue.SAME_NODE,
    ),
    _Pattern(
        "commit-across",
        "Transaction with an ack and a publish, in two Raft groups",
        "commit-forward",
        other=_OtherQueue.OTHER_NODE,
    ),
    _Pattern("request", "Request with direct reply-to", "request", has_backlog=False),
    _Pattern("reopen", "Open and close a consumer", "reopen", has_backlog=False),
)


class _AmqpPattern(WorkerDrain):
    """Chooses the number of operations from the broker's previous rate, as a drain does."""

    def __init__(self, pattern: _Pattern, size: Size) -> None:
        title = f"{pattern.title}; {size.label}"
        super().__init__(pattern.name + size.suffix, title, size.clients, 1, UNIT)
        self._pattern = pattern
        self._size = size

    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        assert isinstance(driver, AmqpDriver)
        pattern = self._pattern
        per_pass = min(jobs, _SHORT_BACKLOG) if pattern.kind == "short" else jobs
        flags = {"messages": per_pass, "bytes": self._size.body_bytes}
        timed, seconds = 0, 0.0
        async with AsyncExitStack() as stack:
            queue, other = await self._declare(driver, stack)
            for _ in range(jobs // per_pass):
                if pattern.has_backlog:
                    await queue.run("publish", window=UNCONFIRMED_MAX, **flags)
                driver.cpu.start()
                report = await queue.run(
                    pattern.command, workers=self.workers, other=other, **flags
                )
                driver.cpu.stop(per_pass)
                timed += report.messages
                seconds += report.seconds
        return timed, seconds

    async def _declare(self, driver: AmqpDriver, stack: AsyncExitStack) -> tuple[DrivenQueue, str]:
        """Returns the pattern's queue, and the name of its other queue if it has one."""
        kind, wanted = self._pattern.kind, self._pattern.other
        if wanted is _OtherQueue.NONE:
            return await stack.enter_async_context(driver.queue(kind=kind)), ""
        other = await stack.enter_async_context(driver.queue())
        for _ in range(_DECLARATIONS_MAX):
            queue = await stack.enter_async_context(driver.queue(kind=kind, other=other.name))
            found = _OtherQueue.SAME_NODE if queue.url == other.url else _OtherQueue.OTHER_NODE
            if found is wanted or isinstance(driver.nodes, RabbitmqAmqpNodes):
                return queue, other.name
        raise ClusterFailed(f"{driver.name} does not place two queues as {self.name} needs")


def amqp_patterns() -> list[ComparedWorkload]:
    return [_AmqpPattern(pattern, size) for pattern in _PATTERNS for size in SIZES]
