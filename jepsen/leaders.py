"""Who leads what, in which term, as the nodes say it. Written down while a run goes on."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from pathlib import Path

from jepsen.cluster import TestedCluster
from jepsen.metrics import leaderships
from jepsen.recorder import Recorder

_LOOK_S = 1.0


class LeaderLog:
    """`leaders.jsonl` has a line whenever a node's view of a group changes. Several nodes may
    believe at a time that they lead one: then their terms differ."""

    def __init__(self, cluster: TestedCluster, recorder: Recorder, path: Path) -> None:
        self._cluster = cluster
        self._recorder = recorder
        self._file = path.open("w", encoding="utf-8")
        self._known: dict[tuple[int, str], tuple[int, bool]] = {}

    async def watch(self) -> None:
        while True:
            await self._look()
            await asyncio.sleep(_LOOK_S)

    async def leading(self) -> list[int]:
        """Nodes that lead something now, the one that leads most first."""
        await self._look()
        newest: dict[str, tuple[int, int]] = {}
        for (node_id, group), (term, leads) in self._known.items():
            if leads and self._cluster.nodes[node_id].is_running:
                newest[group] = max(newest.get(group, (0, 0)), (term, node_id))
        return [node_id for node_id, _ in Counter(n for _, n in newest.values()).most_common()]

    async def _look(self) -> None:
        nodes = list(self._cluster.nodes.values())
        answers = await asyncio.gather(
            *(leaderships(node.metrics_endpoint, self._cluster.access) for node in nodes)
        )
        for node, groups in zip(nodes, answers, strict=True):
            for group, (term, leads) in groups.items():
                if self._known.get((node.node_id, group)) != (term, leads):
                    self._known[node.node_id, group] = (term, leads)
                    self._note(node.node_id, group, term, leads)

    def _note(self, node_id: int, group: str, term: int, leads: bool) -> None:
        line = {
            "time": self._recorder.now_ns(),
            "node": node_id,
            "group": group,
            "term": term,
            "leads": leads,
        }
        self._file.write(json.dumps(line, separators=(",", ":")) + "\n")

    def close(self) -> None:
        self._file.close()
