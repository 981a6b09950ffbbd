"""One seed of random runs of whole brokers: callers of every kind through a storm of faults, then
calm, then everything that must be true. `python -m tests.simulation --seeds 0..1000` plays many.

Checked while it runs: no bound is passed, nobody who keeps the rules is told otherwise, readers see
each record once and in order, and a record of a queue is with one worker at a time, until it is
settled. Checked at rest: every call has ended, nothing is left in any budget, queue, session or
table of proposals, the logs hold what was acknowledged, once and in order, and all replicas know
the same.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random

from cluster.raft.state import RaftOptions
from node.log.produce.service import ProduceLimits
from node.partition.commands import ADDRESSED
from node.server.services import ServiceOptions
from node.store.replica.rows import row_features
from tests.simulation.broker_faults import Faults
from tests.simulation.callers import Caller, Mixed, Plain, Sequenced, Unary
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.ledger import Ledger
from tests.simulation.loop import run_simulation
from tests.simulation.queue_workers import QueueWorkers, check_replicas, left_of_queues
from tests.simulation.reading_harness import Follower, following, records_in

STORM_S = 6.0
_BATCH_BYTES_MAX = 32_000  # of what callers here send


class Run:
    """One seed."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.partitions = random.choice([1, 2, 3])
        self.has_workers = random.random() < 0.7
        self.ledger = Ledger()
        self.faults: Faults
        sync_random = Random(random.random())
        self.cluster = SimCluster(
            random,
            nodes=random.choice([3, 3, 4]),
            checkpoint_entries_max=random.choice([50, 1_000]),
            sync_delay_s=lambda: sync_random.uniform(
                0.0001, self.faults.sync_s_max if hasattr(self, "faults") else 0.002
            ),
        )
        host = replace(self.cluster.options.host, dead_after_ms=2_000)
        self.cluster.options = replace(self.cluster.options, host=host)
        self._draw_limits()

    def _draw_limits(self) -> None:
        """Some runs have bounds that are often met."""
        random, cluster = self.random, self.cluster
        self.limits = ProduceLimits(
            node_bytes_max=random.choice([20_000, 128 << 20]),
            connection_bytes_max=random.choice([10_000, 32 << 20]),
            connection_requests_max=random.choice([16, 1_024]),
        )
        queue_bytes_max = random.choice([10_000, 32 << 20])
        cluster.service_options = ServiceOptions(
            produce=self.limits, queue_bytes_max=queue_bytes_max
        )
        self.queue_bytes_max = queue_bytes_max
        raft = RaftOptions(uncommitted_bytes_max=random.choice([4_000, 32 << 20, 32 << 20]))
        cluster.set_raft_options(raft)

    async def play(self) -> None:
        cluster = self.cluster
        await cluster.start()
        await cluster.create_topic("default/t", partitions=self.partitions)
        topic = cluster.brokers()[0].controller.catalog.topic_by_name("default/t")
        assert topic is not None
        self.group_ids = topic.group_ids
        await cluster.until(lambda: all(map(cluster.leader, self.group_ids)), "leaders")
        self.faults = Faults(cluster, self.random, self.group_ids)
        followers = [Follower(cluster, n, self.partitions) for n in (1, 3)]
        workers = QueueWorkers(
            cluster, Random(self.random.random()), self.group_ids, count=3 * self.has_workers
        )
        async with workers.working(), following(*followers):
            await self._storm()
            await cluster.until(
                lambda: not any(self._left_of(_left_of_producing)), "answers to all requests"
            )
            # Meanwhile batches arrive that were on their way to a leader, though nobody waits for
            # them any more: so the logs are read behind that.
            await workers.finish()
            logs = await self._logs()
            self.ledger.check(logs)
            await cluster.until(
                lambda: all(
                    len(follower.got[partition]) >= len(log)
                    for follower in followers
                    for partition, log in logs.items()
                ),
                "readers that have read all",
            )
            for follower in followers:
                assert follower.got == logs, "a reader was given other records than are stored"
        self.ledger.facts += workers.ledger.facts
        await self._rest()
        await cluster.until(lambda: check_replicas(cluster, self.group_ids), "replicas up to date")
        for group_id in self.group_ids:
            for local in cluster.replicas(group_id):
                ahead_ms = local.store.machine.wall_time_ms - cluster.clock.wall_ms()
                assert ahead_ms < 1_000, f"the time of group {group_id} is {ahead_ms} ms ahead"
        await cluster.close()

    async def _rest(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 30.0
        while left := self._left():
            assert loop.time() < deadline, f"left at rest: {left}"
            await asyncio.sleep(0.05)

    async def _storm(self) -> None:
        callers = self._callers()
        tasks = [asyncio.ensure_future(caller.run()) for caller in callers]
        watching = asyncio.ensure_future(self._watch([*tasks]))
        storm = asyncio.ensure_future(self.faults.storm(STORM_S))
        try:
            await asyncio.wait([storm, watching], return_when=asyncio.FIRST_COMPLETED)
            if watching.done():
                await watching
            await storm
            await self.faults.calm()
            for caller in callers:
                caller.enough = True
            # A request is held for ten seconds at most, and a stream ends when all is answered.
            await asyncio.wait([*tasks, watching], timeout=40.0)
            if watching.done():
                await watching
            late = [c.name for c, task in zip(callers, tasks, strict=True) if not task.done()]
            assert not late, f"calls of {late} do not end"
        finally:
            for task in (*tasks, storm, watching):
                task.cancel()
            await asyncio.wait([*tasks, storm, watching])

    def _callers(self) -> list[Caller]:
        callers: list[Caller] = []

        def given(kind: str) -> tuple[str, SimCluster, Ledger, Random, int]:
            name = f"{kind}{len(callers)}"
            seeded = Random(self.random.random())
            return name, self.cluster, self.ledger, seeded, self.partitions

        # What workers do with each record takes as long as to produce it.
        for _ in range(1 if self.has_workers else 2):
            callers.append(Plain(*given("plain")))
            callers.append(Mixed(*given("mixed")))
            callers.append(Sequenced(*given("sequenced"), producer_id=1 + len(callers)))
        callers.append(Unary(*given("unary"), producer_id=0))
        callers.append(Unary(*given("unary"), producer_id=1 + len(callers)))
        return callers

    async def _watch(self, tasks: list[asyncio.Task[None]]) -> None:
        """Ends with the first thing that is wrong, or when all callers have ended."""
        while not all(task.done() for task in tasks):
            for task in tasks:
                if task.done():
                    task.result()
            for name, error in self.cluster.failures:
                raise AssertionError(f"{name} failed") from error
            for node in self.cluster.nodes.values():
                if node.is_up:
                    self._check_bounds(node)
            await asyncio.sleep(0.005)

    def _check_bounds(self, node: SimNode) -> None:
        """One request is always taken into an empty budget."""
        producing = node.services._producing
        assert producing.inflight_bytes <= self.limits.node_bytes_max + _BATCH_BYTES_MAX
        for queue in producing.queues._queues.values():
            held = queue.budget.bytes
            assert held <= self.queue_bytes_max + _BATCH_BYTES_MAX, f"a queue holds {held} bytes"
        for session in producing._sessions:
            kept = session.budget.requests
            assert kept <= self.limits.connection_requests_max, (
                f"a stream of node {node.node_id} holds {kept} requests and answers"
            )

    def _left(self) -> list[str]:
        """What is kept of requests though none is under way."""
        return [
            *self._left_of(_left_of_producing),
            *self._left_of(lambda node: _left_of_groups(node, self.group_ids)),
            *self._left_of(lambda node: left_of_queues(node, self.group_ids)),
        ]

    def _left_of(self, kind: Callable[[SimNode], Iterator[str]]) -> Iterator[str]:
        for node in self.cluster.nodes.values():
            if node.is_up:
                yield from (f"{what} at node {node.node_id}" for what in kind(node))

    async def _logs(self) -> dict[int, list[bytes]]:
        """All values of each partition, by offset, as its leader has them; empty ones stand for
        records that readers do not see, since they came back to the queue."""
        return {
            partition: await self._log(group_id)
            for partition, group_id in enumerate(self.group_ids)
        }

    async def _log(self, group_id: int) -> list[bytes]:
        await self.cluster.until(lambda: self.cluster.leader(group_id), "a leader")
        local = self.cluster.leader(group_id)
        assert local is not None
        await local.group.read_index()
        values: list[bytes] = []
        while found := local.store.read(len(values), bytes_max=1 << 30):
            for one in found:
                if row_features(one.row) & ADDRESSED:
                    values += [b""] * one.row.record_count
                    continue
                values += [record.value for record in records_in(one.batch)]
        while values and not values[-1]:
            values.pop()
        return values


def _left_of_producing(node: SimNode) -> Iterator[str]:
    assert node.broker is not None
    producing = node.services._producing
    if producing.inflight_bytes or producing.queues.budget.requests:
        yield f"{producing.queues.budget.requests} requests in the node's budget"
    for session in producing._sessions:
        if session.budget.requests or session.unfinished:
            yield f"{session.budget.requests} requests of a stream"
    if producing.queues._queues:
        yield f"{len(producing.queues._queues)} send queues"


def _left_of_groups(node: SimNode, group_ids: tuple[int, ...]) -> Iterator[str]:
    assert node.broker is not None
    for group_id in group_ids:
        local = node.broker.replicas.get(group_id)
        row = node.broker.controller.catalog.group(group_id)
        is_named = row is not None and node.node_id in row.desired_nodes()
        if (local is not None) != is_named:
            yield f"{'a' if local else 'no'} replica of group {group_id}"
        if local is None:
            continue
        if waiting := local.group._proposals.pending or local.group._proposals.unmerged:
            yield f"{len(waiting)} proposals of group {group_id}"
        if local.group._readers:
            yield f"{len(local.group._readers)} reads of group {group_id}"


def run(seed: int) -> Counter[str]:
    """What happened. Raises AssertionError, which tells the faults."""
    played: list[Run] = []

    async def scenario(random: Random) -> None:
        played.append(Run(random))
        await played[0].play()

    try:
        run_simulation(scenario, seed=seed)
    except Exception as error:
        faults = played[0].faults.happened if hasattr(played[0], "faults") else []
        raise AssertionError(
            f"seed {seed}: {type(error).__name__}: {error}\n  " + "\n  ".join(faults)
        ) from error
    return played[0].ledger.facts


def played(seed: int) -> tuple[int, Counter[str], str]:
    """(seed, what happened, why it failed or nothing), for a pool of processes."""
    try:
        return seed, run(seed), ""
    except Exception as error:
        text = "".join(traceback.format_exception(error.__cause__ or error)[-3:])
        return seed, Counter(), f"{error}\n{text}"
