"""Fills small disks with the backlogs of AMQP queues, and then frees them as an operator would."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random

import quorumq
from jepsen.checkers.outage import CONSUMED, DEAD, KEPT, PURGED, SMALL, is_rejected
from jepsen.clients import amqp
from jepsen.cluster import TestedCluster
from jepsen.hosts import CannotRun, address_of
from jepsen.recorder import Recorder
from jepsen.security import USER
from jepsen.workloads.workload import Workload, WorkloadOptions, together

FREE_BYTES_MIN = 128 << 20
BACKLOG_BYTES = 192 << 20
# The first node's disk is smaller by so much that it stops replicating before the others are full.
SHORTFALL_BYTES = 88 << 20
BODY_BYTES = (1 << 10, 256 << 10)  # RocksDB stores these in tables and in blob files.
BATCH_MESSAGES = 6
PREFETCH = 20
RETURNED_SHARE_MIN = 0.8  # of the backlog's space, once all queues are empty
RETRY_S = 0.3
PATIENCE_S = 150.0

_BACKLOGS = {CONSUMED: 2, PURGED: 2, KEPT: 1}  # with their shares of the messages
_DEAD_LETTERING = {
    "x-queue-type": "quorum",
    "x-overflow": "reject-publish",
    "x-dead-letter-strategy": "at-least-once",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": DEAD,
}

# Does some work, and returns whether its goal is reached.
Step = Callable[[amqp.AmqpLink], Awaitable[bool]]


class OutageWorkload(Workload):
    """The faults begin on full disks. Halfway through them, one backlog is purged and one is
    consumed. The third shares their files, and stays until the cluster is healthy again."""

    actions = ("admin",)
    client = "pika"
    # A quarter of the defaults keeps their proportions.
    node_settings = {  # noqa: RUF012
        "disk_free_bytes_min": FREE_BYTES_MIN,
        "write_buffer_bytes": "4MiB",
    }

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._numbers = count()
        for node_id, node in cluster.nodes.items():
            node.settings["amqp_listen"] = f"{address_of(node_id)}:{amqp.PORT}"

    async def set_up(self) -> None:
        for node in self.cluster.nodes.values():
            if node.disk is None:
                raise CannotRun("the workload outage needs a disk fault, such as power-loss")
            shortfall_bytes = SHORTFALL_BYTES if node.node_id == 1 else 0
            node.disk.limit_room(FREE_BYTES_MIN + BACKLOG_BYTES - shortfall_bytes)
            node.expected_exits = frozenset({0})  # No write may fail for lack of space.
        self._free_bytes_before = self._free_bytes()
        access = self.cluster.access
        login = ("guest", "guest") if access.token is None else (USER, access.token)
        hosts = map(address_of, self.cluster.nodes)
        self._listeners = amqp.AmqpListeners(
            hosts, self.random, login=login, tls=access.http_context
        )
        await self._expect("declare the queues", self._declare)
        await self._expect("fill the disks", self._fill)
        await self._expect("use a small queue on full disks", self._use_small_queue)

    async def run(self) -> None:
        await together(self._keep_trying(self._use_small_queue), self._play_outage())

    async def finish(self) -> None:
        await self._expect(f"purge {PURGED}", self._purge)
        await self._expect(f"drain {CONSUMED}", partial(self._drain, CONSUMED))
        await self._expect("return to health", self._is_healthy)
        await self._expect("add to a backlog", partial(self._publish, KEPT, BODY_BYTES))
        for queue in (KEPT, SMALL, DEAD):
            await self._expect(f"drain {queue}", partial(self._drain, queue))
        await self._expect("return the space", self._has_space_returned)

    async def _play_outage(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self.options.seconds / 2):
                await self._keep_trying(self._fill)
        await self._repeat(self._purge)
        await self._keep_trying(partial(self._drain, CONSUMED))

    async def _expect(self, goal: str, step: Step) -> None:
        """Records whether the cluster reaches a goal in time. No fault may be active."""
        process = self.recorder.new_process()
        self.recorder.write(process, "invoke", "outage-goal", {"goal": goal})
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._repeat(step)
        except TimeoutError:
            outcome = {"goal": goal, "free_bytes": self._free_bytes()}
            self.recorder.write(process, "fail", "outage-goal", outcome)
        else:
            outcome = {"goal": goal, "free_bytes": self._free_bytes()}
            self.recorder.write(process, "ok", "outage-goal", outcome)

    async def _keep_trying(self, step: Step) -> None:
        async def until_stopped(link: amqp.AmqpLink) -> bool:
            if not self.stopping and await step(link):
                await asyncio.sleep(RETRY_S)
            return self.stopping

        await self._repeat(until_stopped)

    async def _repeat(self, step: Step) -> None:
        """Repeats a step until its goal is reached, with a new connection after each failure."""
        while True:
            with suppress(amqp.AmqpIndeterminate, amqp.AmqpRejected, quorumq.QuorumqError):
                async with self._listeners.link() as link:
                    await link.enable_confirms()
                    while not await step(link):
                        pass
                    return
            await asyncio.sleep(RETRY_S)

    async def _declare(self, link: amqp.AmqpLink) -> bool:
        for queue in (DEAD, SMALL, *_BACKLOGS):
            arguments = _DEAD_LETTERING if queue == CONSUMED else {}
            await link.call("queue_declare", queue, durable=True, arguments=arguments)
        return True

    async def _fill(self, link: amqp.AmqpLink) -> bool:
        """The goal is a blocked publisher."""
        (queue,) = self.random.choices(list(_BACKLOGS), list(_BACKLOGS.values()))
        try:
            await self._publish(queue, BODY_BYTES, link)
        except amqp.AmqpIndeterminate:
            async with await self.cluster.connect_as_root() as client:
                nodes = (await client.admin.get_cluster()).nodes
            if 2 * sum(node.disk_full for node in nodes) > len(nodes):
                link.close()
                return True
            raise
        return False

    async def _publish(self, queue: str, sizes: tuple[int, ...], link: amqp.AmqpLink) -> bool:
        values = [next(self._numbers) for _ in range(BATCH_MESSAGES)]
        process = self.recorder.new_process()
        sent = {"queue": queue, "values": values}
        self.recorder.write(process, "invoke", "outage-publish", sent)
        confirmed = []
        try:
            tags = []
            for value in values:
                padding = self.random.randbytes(self.random.choice(sizes))
                tags.append(link.publish("", queue, b"%d %b" % (value, padding)))
            confirmed = [tag async for tag in link.confirmations(tags)]
        finally:
            is_confirmed = len(confirmed) == len(values)
            self.recorder.write(process, "ok" if is_confirmed else "info", "outage-publish", sent)
        return is_confirmed

    async def _use_small_queue(self, link: amqp.AmqpLink) -> bool:
        is_confirmed = await self._publish(SMALL, (10,), link)
        while deliveries := await link.get(SMALL):
            self._settle(SMALL, deliveries, link)
        return is_confirmed

    async def _purge(self, link: amqp.AmqpLink) -> bool:
        await link.call("queue_purge", PURGED)
        return True

    async def _drain(self, queue: str, link: amqp.AmqpLink) -> bool:
        """The goal is an empty queue with a balanced account."""
        if not link.channel.consumer_tags:
            await link.consume(queue, PREFETCH)
        if deliveries := await link.deliveries(wait_s=1.0):
            self._settle(queue, deliveries, link)
            return False
        async with await self.cluster.connect() as client:
            account = (await client.admin.describe_subscription(queue, "queue")).account
        return not (account.waiting or account.in_flight or account.unaccounted)

    def _settle(self, queue: str, deliveries: list[amqp.AmqpDelivery], link: amqp.AmqpLink) -> None:
        values = [int(one.body.partition(b" ")[0]) for one in deliveries]
        process = self.recorder.new_process()
        self.recorder.write(process, "invoke", "outage-receive", {"queue": queue})
        self.recorder.write(process, "ok", "outage-receive", {"queue": queue, "values": values})
        for delivery, value in zip(deliveries, values, strict=True):
            if is_rejected(queue, value):
                link.send("basic_reject", delivery.tag, requeue=False)
            else:
                link.send("basic_ack", delivery.tag)

    async def _is_healthy(self, _link: amqp.AmqpLink) -> bool:
        await asyncio.sleep(RETRY_S)
        async with await self.cluster.connect_as_root() as client:
            seen = await client.admin.get_cluster()
        if seen.counts.leaderless_partitions or seen.counts.under_replicated_partitions:
            return False
        return not any(node.disk_full for node in seen.nodes)

    async def _has_space_returned(self, _link: amqp.AmqpLink) -> bool:
        await asyncio.sleep(RETRY_S)
        disks = zip(self._free_bytes_before, self._free_bytes(), strict=True)
        used_bytes = max(before - now for before, now in disks)
        return used_bytes <= (1 - RETURNED_SHARE_MIN) * BACKLOG_BYTES

    def _free_bytes(self) -> list[int]:
        return [shutil.disk_usage(node.data_dir).free for node in self.cluster.nodes.values()]
