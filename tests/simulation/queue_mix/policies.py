"""Changes the policy of a running queue at random, and checks that its limits are enforced."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

from node.partition.queues.queue import Queue
from tests.simulation.cluster import SimCluster
from tests.simulation.policies.harness import set_policy
from tests.simulation.queue_mix.model import Job, by_offset
from tests.simulation.reading_harness import leading_node

_CHOICES = {
    "message_ttl_ms": (1_500, 6_000, 60_000),
    "length_max": (2, 10, 10_000),
    "length_bytes_max": (1 << 30,),
    "retry_delay_ms": (50, 1_500),
    "ack_timeout_ms": (1_000, 5_000),
}
_ROUNDING_MS = 1_500
_EXCESS_MS_MAX = 2_000


class RandomPolicy:
    """Marks the jobs that any of its TTLs may have removed."""

    def __init__(self, cluster: SimCluster, jobs: list[list[Job]], random: Random) -> None:
        self._cluster = cluster
        self._jobs = jobs
        self._random = random
        self._values: dict[str, int] = {}
        self._excess_since: dict[tuple[int, str], int] = {}  # by partition and description

    async def change(self) -> None:
        random = self._random
        self.mark_jobs()
        values = {
            name: random.choice(some) for name, some in _CHOICES.items() if random.random() < 0.45
        }
        self._values = values
        self.mark_jobs()
        via = leading_node(self._cluster).node_id
        await set_policy(self._cluster, "^t$", via=via, retry_delay_ms_max=4_000, **values)
        self.reset()

    def mark_jobs(self) -> None:
        if (ttl_ms := self._values.get("message_ttl_ms")) is not None:
            for job in (job for jobs in self._jobs for job in jobs):
                job.may_expire_at_ms = min(job.may_expire_at_ms, job.sent_at_ms + ttl_ms)

    def reset(self) -> None:
        """Restarts all measurements, which an election excuses."""
        self._excess_since = {}

    def sample(self, queues: Sequence[Queue], now_ms: int) -> None:
        """Takes the state of each partition's leader."""
        self._excess_since = {
            (partition, excess): self._excess_since.get((partition, excess), now_ms)
            for partition, queue in enumerate(queues)
            for excess in self._excesses(queue, self._jobs[partition], now_ms)
        }
        for (partition, excess), since_ms in self._excess_since.items():
            assert now_ms - since_ms <= _EXCESS_MS_MAX, f"partition {partition}: {excess}"

    def _excesses(self, queue: Queue, jobs: list[Job], now_ms: int) -> Iterator[str]:
        waiting, ttl_ms, length = by_offset(queue.waiting), self._values.get("message_ttl_ms"), 0
        for offset in (*waiting, *range(queue.cursor, len(jobs))):
            job, row = jobs[offset], waiting.get(offset)
            if not job.is_wanted or job.due_at_ms > now_ms:
                continue
            length += row is None or row.due_at_ms <= now_ms
            if ttl_ms and max(job.sent_at_ms, job.due_at_ms) + ttl_ms + _ROUNDING_MS < now_ms:
                yield f"offset {offset} has outlived the TTL"
        if length > self._values.get("length_max", length):
            yield "the queue exceeds its length"
