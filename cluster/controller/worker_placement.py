"""Chooses which worker of a machine holds a replica. placement.py chooses the machines.

The workers of a machine get equal numbers of replicas, and equal shares of each topic where
possible, since the partitions of one topic have similar traffic.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence

from cluster.controller.model import CatalogGroup
from cluster.controller.placement import Move, NodeLoad

Workers = Mapping[int, Sequence[NodeLoad]]  # those that may receive replicas, by machine id


def machine_loads(workers: Workers) -> list[NodeLoad]:
    """Returns the load of each machine as a whole."""
    return [
        NodeLoad(
            node_id=machine_id,
            zone=loads[0].zone,
            replicas=sum(load.replicas for load in loads),
            leaders=sum(load.leaders for load in loads),
        )
        for machine_id, loads in workers.items()
    ]


def assign_workers(sets: Sequence[Sequence[int]], workers: Workers) -> list[list[int]]:
    """Replaces each machine in the result of placement.assign with one of its workers.

    Replicas are dealt out in turn, starting with the least loaded worker. Preferred leaders are
    dealt first, so that they are spread evenly too.
    """
    leading = {machine_ids[0] for machine_ids in sets}
    by_load = {}
    for machine_id, loads in workers.items():
        # A machine that only follows keeps its workers with few leaderships free for later topics.
        sign = 1 if machine_id in leading else -1
        by_load[machine_id] = sorted((w.replicas, sign * w.leaders, w.node_id) for w in loads)
    dealt = Counter[int]()

    def deal(machine_id: int) -> int:
        rank = dealt[machine_id] % len(by_load[machine_id])
        dealt[machine_id] += 1
        return by_load[machine_id][rank][-1]

    leaders = [deal(machine_ids[0]) for machine_ids in sets]
    return [[first, *map(deal, rest)] for first, (_, *rest) in zip(leaders, sets, strict=True)]


def sibling_moves(
    held: Mapping[int, Sequence[CatalogGroup]],
    *,
    may_move: Callable[[CatalogGroup], bool],
    moves_max: int,
    heavy: Container[int] = (),
) -> list[Move]:
    """Returns up to `moves_max` moves that even out the replicas of one machine.

    `held` maps each worker to the groups that desire a replica on it. Each move reduces a
    difference of at least two, so repeated calls converge. The `heavy` groups move only to even
    out their own topic.
    """
    shares = {worker: Counter(group.owner for group in groups) for worker, groups in held.items()}
    load = {worker: len(groups) for worker, groups in held.items()}
    movable = {worker: list(filter(may_move, groups)) for worker, groups in held.items()}
    moves: list[Move] = []
    while len(moves) < moves_max:
        low = min(load, key=load.__getitem__)
        high = max((w for w in load if movable[w]), key=load.__getitem__, default=low)
        if load[high] - load[low] < 2:
            break
        surplus = shares[high] - shares[low]
        movable[high] = [
            group
            for group in movable[high]
            if group.group_id not in heavy or surplus[group.owner] > 1
        ]
        if not movable[high]:
            continue
        excess = [shares[high][group.owner] - shares[low][group.owner] for group in movable[high]]
        group = movable[high].pop(excess.index(max(excess)))
        for worker, change in ((high, -1), (low, 1)):
            load[worker] += change
            shares[worker][group.owner] += change
        moves.append(Move(group_id=group.group_id, from_node=high, to_node=low))
    return moves
