"""Tests that the subscriptions of a node share its scheduling budget and its decoded batches."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from node.base.filters.subjects import SubjectTrie
from node.base.work import budget
from tests import work_clock
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.produce.harness import lead
from tests.simulation.reading_harness import batch_of, group_of, record, store, with_topic

QUEUES, RECORDS = 20, 200


@pytest.mark.longer
def test_filtered_queues_share_the_budget_and_match_each_subject_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    match = SubjectTrie.match
    spent_ns = work_clock.budget_levels(monkeypatch)
    matched: list[str] = []

    def record_match(self: SubjectTrie, subject: str) -> tuple[list[str], int]:
        matched.append(subject)
        return match(self, subject)

    monkeypatch.setattr(budget, "ITERATION_NS", 500_000)
    monkeypatch.setattr(budget, "STAGE_NS", 250_000)
    monkeypatch.setattr(SubjectTrie, "match", record_match)

    async def scenario(cluster: SimCluster) -> None:
        consumers = [
            SimConsumer(cluster, 1, name=f"q{n}", window_records=99) for n in range(QUEUES)
        ]
        batch = batch_of([record(b"", subject=f"user.{n % QUEUES}") for n in range(RECORDS)])
        async with AsyncExitStack() as stack:
            for number, consumer in enumerate(consumers):
                await create_queue(cluster, f"q{number}", subject_filter=f"*.{number}")
                await stack.enter_async_context(consumer)
            for partition in (0, 1):
                await lead(cluster, group_of(cluster, partition), node_id=1)
            for partition in (0, 1):
                await store(cluster, batch, partition=partition)
            for number, consumer in enumerate(consumers):
                for partition in (0, 1):
                    await consumer.until(RECORDS // QUEUES, partition)
                    assert consumer.offsets(partition) == list(range(number, RECORDS, QUEUES))

    with_topic.run(scenario, partitions=2, nodes=1)
    assert 500_000 <= max(spent_ns) < 1_000_000
    assert len(matched) == 2 * RECORDS


@pytest.mark.parametrize(
    "settings", [{"filter": 'key.contains("ab")'}, {"subject_filter": "#.a." * 100 + "b"}]
)
def test_one_costly_record_does_not_exceed_the_budget(
    settings: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    spent_ns = work_clock.budget_levels(monkeypatch)
    work_clock.slow_down(monkeypatch, 100_000)
    monkeypatch.setattr(budget, "STAGE_NS", 1_000_000)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster, "q", **settings)
        costly = [
            record(b"", key=b"a" * 900_000 + end.encode(), subject="a." * 450 + end) for end in "cb"
        ]
        async with SimConsumer(cluster, 1, name="q", window_records=9) as consumer:
            for one in costly:
                await store(cluster, batch_of([one]))
            await consumer.until(1)
            assert consumer.offsets() == [1]

    with_topic.run(scenario, partitions=1, nodes=1)
    assert 1_000_000 < max(spent_ns) < 11_000_000
