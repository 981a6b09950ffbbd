"""Counts the work of a simulated cluster. Unlike timings, the counts are the same in every run.

They include periodic work, and leave out what a simulation replaces: sockets, gRPC and RocksDB.
"""

import cProfile
import os
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
SOURCES = tuple(f"{ROOT / package}{os.sep}" for package in ("node", "cluster"))


@dataclass
class MessageCost:
    """The averages for one message."""

    flushes: float  # of the node with the most
    entries: float  # in all Raft logs, counted once for all replicas
    envelopes: float  # of Raft, between all nodes
    forwarded: float  # frames of the services' streams between all nodes
    functions: Counter  # calls on all nodes, by file and function
    profile: cProfile.Profile

    @property
    def calls(self):
        return self.functions.total()

    def __str__(self):
        return (
            f"{self.flushes:.2f} flushes, {self.entries:.2f} entries, {self.envelopes:.2f} Raft"
            f" envelopes, {self.forwarded:.2f} forwarded messages, {self.calls:.0f} calls"
        )


async def cost_of(cluster, work, *, messages):
    """Awaits `work`, which handles so many messages."""
    before = _totals(cluster)
    with cProfile.Profile(builtins=False) as profile:
        await work
    used = {name: (total - before[name]) / messages for name, total in _totals(cluster).items()}
    functions = Counter()
    for entry in profile.getstats():
        is_builtin = isinstance(entry.code, str)  # Some are listed despite `builtins`.
        if not is_builtin and entry.code.co_filename.startswith(SOURCES):
            file = entry.code.co_filename.removeprefix(f"{ROOT}{os.sep}")
            functions[file, entry.code.co_qualname] += entry.callcount / messages
    flushes = max(used.pop(node_id) for node_id in cluster.nodes)
    return MessageCost(flushes, functions=functions, profile=profile, **used)


def _totals(cluster):
    groups = [group for broker in cluster.brokers() for group in broker.cluster.groups()]
    flushes = {node_id: node.engine.syncs for node_id, node in cluster.nodes.items()}
    return flushes | {
        "entries": sum(group.last_index for group in groups if group.is_leader),
        "envelopes": cluster.network.delivered,
        "forwarded": cluster.between_nodes.messages,
    }
