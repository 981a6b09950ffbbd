"""Implements `make demo`, which publishes and consumes on three nodes while it kills processes.

It runs for about a minute, and exits with 0 only if all checks of results.py pass.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # a killed node is no news here
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")  # a worker that is started could hang

import uvloop
from rich.console import Console

from cluster.tasks import TaskGroup
from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.cli.demo.display import Display, result_table
from node.cli.demo.errors import DemoFailed, within
from node.cli.demo.follow import Follower, OffsetsWrong
from node.cli.demo.kills import REPLICATION_FACTOR, Kills
from node.cli.demo.publish import PRODUCERS, Acknowledgements, Published, publish
from node.cli.demo.results import Results, all_is_good, compare
from node.cli.demo.source import Source, read_standard_library
from node.cli.demo.worker import PARTITIONS, SUBSCRIPTION, TOPIC
from node.cli.demo.workers import WORKERS, Workers
from node.local_cluster import LocalCluster
from node.local_node import NodeEnded
from quorumq import Client, connect
from quorumq.errors import QuorumqError

STREAM = "copy"
MEMBERS = 2
DEAD_LETTERS = "dead-letters"
_WINDOW_RECORDS = 20_000
_DEADLINE_S = 240.0
_CONSUMED_S = 90.0
_ASK_EVERY_S = 0.2


@dataclass(slots=True)
class Demo:
    """One run of the demo. `members` has a client for each consumer of the stream subscription."""

    client: Client
    members: list[Client]
    workers: Workers
    source: Source
    display: Display
    kills: Kills
    published: Published
    follower: Follower = field(default_factory=Follower)
    phase: str = "publishing"
    published_s: float = 0.0

    async def run(self) -> Results:
        """Raises DemoFailed, OffsetsWrong, QuorumqError."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        async with TaskGroup("demo") as background:
            for client in self.members:
                background.start(self._read(client), name="member")
            background.start(self._show(began), name="display")
            kills = background.start(self._kill(), name="kills")
            async with TaskGroup("publishing") as publishing:
                for share in range(PRODUCERS):
                    publishing.start(self._publish(share), name=f"producer-{share}")
            self.published_s = loop.time() - began
            self.phase = "consuming to the end"
            await self._read_to_the_end()
            await kills
            unsettled = await self._unsettled()
            self.phase = "waiting for the restarted nodes"
            in_sync = await self.kills.in_sync_replicas()
            background.cancel()
        return Results(
            source=self.source,
            stream=compare(self.source, self.follower.values),
            work=await self.workers.stop(),
            dead_letters=await self._dead_letters(),
            unsettled=unsettled,
            in_sync=in_sync,
            replicas=PARTITIONS * REPLICATION_FACTOR,
            seconds=self.published_s,
            acknowledgements=self.kills.acknowledgements,
            killed=self.kills.killed,
        )

    async def _publish(self, share: int) -> None:
        acknowledgements = self.kills.acknowledgements
        await publish(self.client, TOPIC, self.source, share, self.published, acknowledgements)

    async def _read(self, client: Client) -> None:
        async with client.consumer(TOPIC, STREAM, window_records=_WINDOW_RECORDS) as consumer:
            await self.follower.consume(consumer)

    async def _kill(self) -> None:
        await self.published.under_way.wait()
        await self.kills.run()

    async def _read_to_the_end(self) -> None:
        ends = await self.client.admin.list_offsets(
            TOPIC, dict.fromkeys(range(PARTITIONS), "latest")
        )
        self.follower.read_up_to({partition: end.offset for partition, end in ends.items()})
        reached = self.follower.reached.wait()
        await within(_CONSUMED_S, reached, "the stream was not read to its end")

    async def _unsettled(self) -> int:
        """Waits up to _CONSUMED_S for both subscriptions to drain, and counts the records left."""
        deadline = Deadline(_CONSUMED_S)
        while True:
            count = 0
            for name in (STREAM, SUBSCRIPTION):
                described = await self.client.admin.describe_subscription(TOPIC, name)
                for row in described.partitions:
                    count += row.backlog_records + row.leased_records + row.dead_lettering_records
            if not count or not deadline.left_s():
                return count
            await asyncio.sleep(_ASK_EVERY_S)

    async def _dead_letters(self) -> list[bytes | None]:
        async with self.client.reader(DEAD_LETTERS, start="earliest", follow=False) as reader:
            return [record.value async for record in reader]

    async def _show(self, began: float) -> None:
        loop = asyncio.get_running_loop()
        async for _ in every(self.display.every_s, at_once=True):
            acknowledged = self.published.acknowledged
            seconds = self.published_s or loop.time() - began
            rate = acknowledged / seconds if seconds else 0.0
            processed = self.workers.finished_count()
            self.display.show(acknowledged, self.follower.count, processed, rate, self.phase)


async def run(console: Console) -> bool:
    """Runs the demo on a new cluster, prints the results, and returns whether all checks passed."""
    console.print("Reading the Python standard library ...")
    source = read_standard_library()
    console.print(
        f"{source.records:,} lines of {len(source.modules):,} modules,"
        f" {source.bytes / 1e6:.1f} MB, in {source.root}",
        highlight=False,
        soft_wrap=True,
    )
    cluster = LocalCluster(3)
    console.print(f"Starting three nodes in {cluster.base_dir} ...", highlight=False)
    try:
        async with asyncio.timeout(_DEADLINE_S), cluster, AsyncExitStack() as stack:
            results = await _measure(console, cluster, source, stack)
    except BaseException:
        cluster.keep_files = True
        raise
    sections = results.sections()
    console.print(result_table(sections))
    return all_is_good(sections)


async def _measure(
    console: Console, cluster: LocalCluster, source: Source, stack: AsyncExitStack
) -> Results:
    client, *members = [
        await stack.enter_async_context(await connect(cluster.servers)) for _ in range(1 + MEMBERS)
    ]
    await _create(client)
    console.print(
        f"Publishing to {PARTITIONS} partitions x {REPLICATION_FACTOR} replicas. At the same time"
        f" {MEMBERS} members of a stream subscription read all of it in order, and {WORKERS}"
        " workers of a queue subscription share the records:",
        highlight=False,
    )
    workers = await stack.enter_async_context(
        Workers(cluster.servers, cluster.base_dir, records=source.records)
    )
    display = stack.enter_context(Display(console, source.records))
    kills = Kills(cluster, client, workers, Acknowledgements(), display.say)
    published = Published(under_way=source.records // 4)
    return await Demo(client, members, workers, source, display, kills, published).run()


async def _create(client: Client) -> None:
    for topic, partitions in ((TOPIC, PARTITIONS), (DEAD_LETTERS, 1)):
        await client.admin.create_topic(
            topic, partitions=partitions, replication_factor=REPLICATION_FACTOR
        )
    await client.admin.create_subscription(TOPIC, STREAM, kind="stream", start="earliest")
    await client.admin.create_subscription(
        TOPIC, SUBSCRIPTION, kind="queue", start="earliest", dead_letter_topic=DEAD_LETTERS
    )


def main() -> int:
    console = Console()
    try:
        good = uvloop.run(run(console))
    except KeyboardInterrupt:
        return 130
    except TimeoutError:
        return _failed(console, f"not done within {_DEADLINE_S:.0f} s")
    except (DemoFailed, NodeEnded, OffsetsWrong, QuorumqError, OSError) as error:
        return _failed(console, str(error), notes=getattr(error, "__notes__", ()))
    return 0 if good else 1


def _failed(console: Console, message: str, notes: object = ()) -> int:
    console.print(f"demo failed: {message}", style="red", highlight=False, markup=False)
    for note in notes if isinstance(notes, list) else ():
        console.print(note, highlight=False, markup=False)
    return 1
