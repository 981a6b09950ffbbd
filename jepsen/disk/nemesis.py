"""What the faults of disks have in common: every node has its data on a disk of ours."""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress

from jepsen import disk
from jepsen.disk import FaultyDisk
from jepsen.installation import FOLDER
from jepsen.nemeses.nemesis import Nemesis

# The exit codes for a full disk, a storage error at start-up and a failed write.
DISK_EXITS = frozenset({13, 15, 16})
_FLUSHES_MS = (5, 50, 300)
_USED_WITHIN_S = 10.0
_LOOK_S = 0.05


class DiskNemesis(Nemesis):
    """Several of them share the disks."""

    @classmethod
    def missing(cls) -> str:
        return disk.missing()

    def prepare(self) -> None:
        for node in self.cluster.nodes.values():
            node.expected_exits |= DISK_EXITS
            if node.disk is None:
                contents = node.data_dir.with_name(f"disk-{node.node_id}")
                contents.mkdir()
                node.disk = FaultyDisk(node.data_dir, contents=contents, builds=FOLDER)

    def close(self) -> None:
        for node in self.cluster.nodes.values():
            if node.disk is not None:
                node.disk.close()

    def disk_of(self, node_id: int) -> FaultyDisk:
        found = self.cluster.nodes[node_id].disk
        assert found is not None, "prepare() comes first"
        return found

    def gate_flushes(self) -> None:
        """Lets the nodes write while a flush waits. Call it in `prepare`."""
        for node in self.cluster.nodes.values():
            node.libraries.add(disk.flush_gate(FOLDER))

    async def draw_leader(self) -> int:
        """Returns the node that leads the most, or any if none does."""
        return (await self._leaders() or await self.draw_nodes("one"))[0]

    async def until_delayed(self, faulty: FaultyDisk) -> dict[str, str]:
        """Waits until a request meets the fault. Otherwise returns an error for the history."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_USED_WITHIN_S):
                while not faulty.take_counts()["delayed"]:  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_S)
                return {}
        return {"error": f"the node did not use its disk for {_USED_WITHIN_S:g} s"}

    async def cut_power_in_flushes(self, node_ids: list[int]) -> dict[str, object]:
        """Our disks flush in no time, so power would hardly ever go while they do. They take as
        long as bad ones first, all the same time or each its own."""
        delays_ms = self.random.choices(_FLUSHES_MS, k=len(node_ids))
        if self.random.random() < 0.5:
            delays_ms = delays_ms[:1] * len(node_ids)
        for node_id, delay_ms in zip(node_ids, delays_ms, strict=True):
            self.disk_of(node_id).delay(delay_ms)
        try:
            await asyncio.sleep(self.random.uniform(0.2, 1.0))
            return self.cut_power(node_ids)
        finally:
            for node_id in node_ids:
                self.disk_of(node_id).delay(0)

    def cut_power(self, node_ids: list[int]) -> dict[str, object]:
        """Of nodes that stay down. Nothing happens between the first and the last of them: the
        event loop waits."""
        nodes = [self.cluster.nodes[node_id] for node_id in node_ids]
        for node in nodes:
            node.signal_all(signal.SIGKILL)
        lost_bytes = 0
        for node in nodes:
            # One that waits for its disk ends when the disk does.
            loss = self.disk_of(node.node_id).lose_power(self.random.getrandbits(32))
            lost_bytes += loss["bytes"]
            node.kill()
        return {"nodes": node_ids, "lost_bytes": lost_bytes}
