"""What a nemesis is, and how it picks its victims."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle
from random import Random
from typing import ClassVar

from jepsen.cluster import TestedCluster, TestedNode
from jepsen.metrics import gauge

NODES = ("one", "minority", "majority", "leaders", "all")
DURING_PAUSES = "during-pauses"
_REACTION_S = 20.0
_LOOK_S = 0.2
_ELECTION_S = 6.0  # a node starts in it, and becomes part of a majority if it may


@dataclass(frozen=True)
class Surroundings:
    """What a nemesis works on. `leaders`: the nodes that lead partitions or the controller now, the
    one that leads most first."""

    cluster: TestedCluster
    leaders: Callable[[], Awaitable[list[int]]]


class Nemesis(ABC):
    """A kind of fault. `prepare` comes before the nodes start first, then `inject` and `heal` take
    turns, and `close` is the end. What cannot be done raises: a run whose faults did not happen
    proves nothing."""

    targets: ClassVar[tuple[str, ...]] = NODES
    lasts_s: tuple[float, float] = (1.0, 8.0)  # from inject to heal

    def __init__(
        self, name: str, surroundings: Surroundings, random: Random, target: str = ""
    ) -> None:
        self.name = name
        self.cluster = surroundings.cluster
        self.random = random
        self.target = target
        self._leaders = surroundings.leaders
        self._paused: tuple[int, ...] = ()

    @classmethod
    def missing(cls) -> str:
        """What it needs and this machine lacks, and how to get it. Empty = nothing."""
        return ""

    def prepare(self) -> None:  # noqa: B027, most have nothing to do
        """Add to the nodes' settings, environment or folders (jepsen.cluster.TestedNode)."""

    @abstractmethod
    async def inject(self) -> object:
        """Do it. Returns what was done, for the history: JSON."""

    @abstractmethod
    async def heal(self) -> None:
        """Undo it, as far as it can be. Also called when `inject` failed half-way."""

    def close(self) -> None:  # noqa: B027
        """Take back what `prepare` did outside of the nodes' folders."""

    def draw_target(self) -> str:
        return self.target or self.random.choice(self.targets)

    async def draw_nodes(self, target: str = "") -> list[int]:
        """The victims: of `target`, or as the run says, or as is drawn."""
        target = target or self.draw_target()
        nodes = list(self.cluster.nodes)
        self.random.shuffle(nodes)
        if target == "leaders":
            leaders = await self._leaders()
            return sorted(leaders[: self.random.randint(1, max(1, len(leaders)))]) or nodes[:1]
        fewer = (len(nodes) - 1) // 2
        most = len(nodes) // 2 + 1
        count = {
            "one": 1,
            "minority": self.random.randint(1, max(1, fewer)),
            "majority": self.random.randint(most, max(most, len(nodes) - 1)),
            "all": len(nodes),
        }[target]
        return sorted(nodes[:count])

    async def reaction(
        self,
        node_ids: Sequence[int],
        metric: str,
        has_reacted: Callable[[TestedNode], bool] = lambda _: False,
    ) -> dict[str, object]:
        """Waits until the metric is not 0 on one of the nodes, or it has reacted otherwise.
        Returns that node for the history, or an error, with which the fault has not fired."""
        nodes = [self.cluster.nodes[node_id] for node_id in node_ids]
        with suppress(TimeoutError):
            async with asyncio.timeout(_REACTION_S):
                for node in cycle(nodes):
                    value = await gauge(node.metrics_endpoint, metric, self.cluster.access)
                    if value or has_reacted(node):
                        return {"first": node.node_id}
                    await asyncio.sleep(_LOOK_S)
        return {"error": f"no node reacted in {_REACTION_S:g} s"}

    async def harm_during_pauses(
        self, harm: Callable[[int], Awaitable[object]]
    ) -> dict[str, object]:
        """Some nodes stand still while records are acknowledged. One of the others is harmed, and
        then is alone with those that stood still: a majority of which only the victim knows what
        was acknowledged, if it still does. `resume` ends it."""
        victim, *others = self.random.sample(list(self.cluster.nodes), len(self.cluster.nodes))
        half = len(others) // 2
        late, present = others[:half], others[half:]
        self._paused = tuple(others)
        for node_id in late:
            self.cluster.nodes[node_id].pause()
        await asyncio.sleep(self.random.uniform(0.5, 2.5))
        done = await harm(victim)
        for node_id in present:
            self.cluster.nodes[node_id].pause()
        for node_id in late:
            self.cluster.nodes[node_id].resume()
        await self.cluster.restart([victim])
        with suppress(TimeoutError):  # nobody leads when the victim knows that it may not vote
            async with asyncio.timeout(_ELECTION_S):
                await self.cluster.wait_ready([victim])
        await asyncio.sleep(self.random.uniform(1.0, 3.0))  # what was forgotten is overwritten
        return {"victim": victim, "late": late, "present": present, "done": done}

    def resume(self) -> None:
        """What `harm_during_pauses` left standing."""
        for node_id in self._paused:
            self.cluster.nodes[node_id].resume()
        self._paused = ()
