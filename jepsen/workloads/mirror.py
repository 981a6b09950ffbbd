"""Runs the `bank` workload on a cluster with a standby, through a promotion and a failback.

Transfers begin at one site and end at the other, so the balances add up only if the queue, the
positions and the transactions have moved with the records.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from random import Random
from typing import ClassVar

import quorumq
from jepsen.checkers.bank import TOPICS
from jepsen.checkers.mirror import PRIMARY, STANDBY
from jepsen.cluster import TestedCluster
from jepsen.hosts import CannotRun, everybody_between
from jepsen.recorder import Recorder
from jepsen.workloads.bank import BankWorkload
from jepsen.workloads.workload import ProcessEnded, Workload, WorkloadOptions, retry, together
from quorumq.errors import Unavailable
from quorumq.v1 import mirrors_pb2 as pb

PRIMARY_NODES = 3
NAME = "jepsen"
PROMOTED_AFTER = 0.4  # of the time with faults
CUT_OFF_S = 2.0  # The primary commits for so long before a forced promotion, which loses that.
OVERLAP_S = 5.0  # The clients of both sites run for so long after the promotion.


class MirrorWorkload(Workload):
    """The first three nodes are the primary site, and the others are its standby."""

    is_forced: ClassVar[bool] = False

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        if len(cluster.nodes) <= PRIMARY_NODES:
            raise CannotRun(f"two clusters need more than {PRIMARY_NODES} nodes")
        serials = count(1)
        self._banks = {
            name: BankWorkload(site, recorder.for_site(name), random, options, serials=serials)
            for name, site in zip((PRIMARY, STANDBY), cluster.divide(PRIMARY_NODES), strict=True)
        }
        self._stopped = asyncio.Event()
        self._is_promoted = False

    async def set_up(self) -> None:
        await self._banks[PRIMARY].set_up()
        await self._follow(STANDBY, PRIMARY)

    async def run(self) -> None:
        primary, standby = self._banks.values()
        async with asyncio.TaskGroup() as tasks:
            first_traffic = tasks.create_task(primary.run())
            await asyncio.sleep(self.options.seconds * PROMOTED_AFTER)
            with suppress(ProcessEnded):  # The history records it.
                await (self._fail_over() if self.is_forced else self._promote(STANDBY))
                self._is_promoted = True
                tasks.create_task(standby.run())
                await asyncio.sleep(OVERLAP_S)
            primary.stop()
            await first_traffic
            if self._is_promoted:
                with suppress(TimeoutError):  # `finish` continues without faults.
                    await self._follow(PRIMARY, STANDBY)
            await self._stopped.wait()
            standby.stop()

    def stop(self) -> None:
        self._stopped.set()

    async def finish(self) -> None:
        if not self._is_promoted:
            return
        with suppress(ProcessEnded):
            await self._promote(PRIMARY, lambda: self._follow(PRIMARY, STANDBY))
            await together(*map(self._read_site, self._banks))
            await self._banks[PRIMARY].finish()

    async def _ask[T](self, site: str, ask: Callable[[quorumq.Client], Awaitable[T]]) -> T:
        """Repeats the calls through the faults. Raises TimeoutError."""

        async def attempt() -> T:
            async with await self._banks[site].cluster.connect_as_root() as client:
                return await ask(client)

        return await retry(attempt)

    async def _follow(self, site: str, source: str) -> None:
        """Returns when the site has copied every topic, in place of its own ones."""
        address = f"quorumq://{self._banks[source].cluster.servers}"

        async def require_copies(client: quorumq.Client) -> None:
            status = await client.mirrors.get_mirror(NAME)
            if any(problem.subject.startswith("topic ") for problem in status.problems):
                await client.mirrors.resume_mirror(NAME, replace_conflicts=True)
            if status.topics < len(TOPICS) or status.is_copying or status.problems:
                raise Unavailable(f"the mirror has not copied everything: {status}")

        await self._ask(site, lambda client: client.mirrors.create_mirror(NAME, address))
        await self._ask(site, require_copies)

    async def _fail_over(self) -> None:
        """Like an operator, it first waits until no copy is under way."""

        async def cut_off() -> None:
            await self._ask(STANDBY, require_no_copy)
            sides = (site.nodes for site in self.cluster.sites)
            self.cluster.hosts.cut(NAME, everybody_between(*sides))
            await asyncio.sleep(CUT_OFF_S)
            await self._ask(STANDBY, require_no_copy)

        async def require_no_copy(client: quorumq.Client) -> None:
            if (status := await client.mirrors.get_mirror(NAME)).is_copying:
                raise Unavailable(f"the mirror is copying: {status}")

        try:
            await self._promote(STANDBY, cut_off, force=True)
        finally:
            self.cluster.hosts.join(NAME)

    async def _promote(
        self,
        site: str,
        prepare: Callable[[], Awaitable[None]] | None = None,
        *,
        force: bool = False,
    ) -> None:
        """Raises ProcessEnded."""
        value = {"site": site, "force": force}

        async def promoted(client: quorumq.Client) -> pb.MirrorPromotion:
            status = await client.mirrors.promote_mirror(NAME, force=force)
            if status.state != pb.MIRROR_STATE_PROMOTED:
                raise Unavailable(f"the promotion has not ended: {status}")
            return status.promotion

        async def promote() -> object:
            if prepare is not None:
                await prepare()
            until_ms = (await self._ask(site, promoted)).complete_until_ms
            until_ns = self.recorder.now_ns() - (time.time_ns() - until_ms * 1_000_000)
            return {**value, "complete_until": until_ns if until_ms else None}

        await self.operate(self.recorder.new_process(), "mirror-promote", value, promote)

    async def _read_site(self, site: str) -> None:
        async def read(client: quorumq.Client) -> object:
            records = [
                (topic, record.partition, record.offset, int(record.value or b""))
                for topic in TOPICS
                async for record in client.reader(topic, follow=False)
            ]
            return {"site": site, "records": sorted(records)}

        with suppress(ProcessEnded):
            process = self.recorder.new_process()
            await self.operate(
                process, "mirror-read", {"site": site}, lambda: self._ask(site, read)
            )


class ForcedMirrorWorkload(MirrorWorkload):
    """The standby takes over while it is cut off from the primary, whose clients continue."""

    is_forced = True
