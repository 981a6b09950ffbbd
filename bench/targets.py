"""The scenarios and what is asked of them: the one table that the figures are held against.

The limits are for three nodes and the client on the same two cores, with the default sizes and
times. A figure below its limit is a reason to find out why, not a failed run. What gRPC and the
cores bound is asked for in units of bare gRPC calls, measured right before: the speed of a shared
machine changes by a factor of two within minutes. For the same reason `ratio` compares consuming
with `produce`, or `latency`, on the same cluster right before.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

_RELATIONS = {"<=": operator.le, ">=": operator.ge}
# Figures in units of the echo of bench/machine.py: what is divided by what.
_IN_ECHOES = {
    "p50_echoes": ("p50_ms", "echo_p50_ms"),
    "echo_share": ("records_per_s", "echo_per_s"),
}


@dataclass(frozen=True, slots=True)
class Target:
    """`figure` is a name of the JSON line; `relation` is "<=" or ">="."""

    figure: str
    relation: str
    limit: float

    def __str__(self) -> str:
        return f"{self.relation} {self.limit:g}"

    def holds(self, value: float) -> bool:
        return bool(_RELATIONS[self.relation](value, self.limit))


@dataclass(frozen=True, slots=True)
class Scenario:
    """`sizes`: the shares of its full size that it is measured at, a line each. `settings`: node
    settings that it runs with, unless `--set` overrides them."""

    meaning: str
    targets: tuple[Target, ...]
    sizes: tuple[float, ...] = (1.0,)
    settings: Mapping[str, str] = field(default_factory=dict)


SCENARIOS: Mapping[str, Scenario] = {
    "latency": Scenario(
        "one durable produce at a time, 100 B",
        (Target("p50_echoes", "<=", 2.8), Target("p99_ms", "<=", 6)),
    ),
    "produce": Scenario(
        "one producer, 100 B records, 6 partitions",
        (Target("records_per_s", ">=", 100_000),),
    ),
    "produce-1k": Scenario("the same, 1 KiB", (Target("mb_per_s", ">=", 40),)),
    "read": Scenario(
        "one reader from the start, 100 B records, as records and by batches",
        (
            Target("as_records_per_s", ">=", 1_000_000),
            Target("by_batches_per_s", ">=", 2_000_000),
        ),
    ),
    "unary": Scenario(
        "64 plain stubs, one record a call, through any node",
        (Target("echo_share", ">=", 0.5),),
    ),
    "failover": Scenario(
        "leader killed: time to the partition's next acknowledgement",
        (Target("p50_ms", "<=", 1_000), Target("p99_ms", "<=", 2_500)),
    ),
    "transfer": Scenario("leaderships handed over under load", (Target("p99_ms", "<=", 150),)),
    "queue": Scenario(
        "a producer and three consumers of a queue, acknowledged one by one",
        (Target("ratio", ">=", 0.12),),
    ),
    "queue-drain": Scenario(
        "a backlog taken from a queue by one consumer, acknowledged one by one",
        (Target("ratio", ">=", 0.2),),
    ),
    "queue-random": Scenario(
        "the same in random order, one in twenty fails",
        (Target("ratio", ">=", 0.06),),
    ),
    "queue-keys": Scenario(
        "queue with 10,000 keys, each in order",
        (Target("ratio", ">=", 0.05),),
    ),
    "delayed": Scenario(
        "1,000,000 records that are due spread over a minute",
        (Target("p99_ms", "<=", 1_000), Target("rss_mb", "<=", 500)),
    ),
    "queue-latency": Scenario(
        "from send to a consumer that waits, 1,000 records/s",
        (Target("ratio", "<=", 2), Target("p99_ms", "<=", 10)),
    ),
    "queue-failover": Scenario(
        "leader killed: time to the next delivery; nothing delivered twice",
        (Target("p50_ms", "<=", 500), Target("p99_ms", "<=", 2_500)),
    ),
    "stuck": Scenario(
        "1 GB taken from a queue behind a record that is never acknowledged",
        (
            Target("disk_mb", "<=", 256),
            Target("ratio", ">=", 0.2),
            Target("restart_ms", "<=", 3_000),
        ),
    ),
    "stream": Scenario(
        "a backlog read by three stream subscriptions, each of them",
        (Target("ratio", ">=", 0.3),),
    ),
    "idle": Scenario(
        "300 partitions, no traffic",
        (Target("cpu_percent", "<=", 10), Target("rss_mb", "<=", 250)),
    ),
    "scale": Scenario(
        "many partitions: topics come and go, a node is killed and comes back",
        (
            Target("create_p50_ms", "<=", 30),
            Target("create_many_ms", "<=", 3_000),
            Target("produce_meanwhile_p99_ms", "<=", 100),
            Target("delete_max_ms", "<=", 300),
            Target("idle_cpu_percent", "<=", 5),
            Target("idle_rss_mb", "<=", 300),
            Target("produce_p50_ms", "<=", 10),
            Target("controller_ms", "<=", 1_000),
            Target("ready_ms", "<=", 4_000),
            Target("create_after_ms", "<=", 1_000),
            Target("even_s", "<=", 60),
        ),
        sizes=(0.1, 1.0),
    ),
    "restart": Scenario(
        "a node with 1,000,000 records is killed and started",
        (Target("max_ms", "<=", 3_000),),
    ),
    "restart-queues": Scenario(
        "a node with 100 busy queues is killed and started",
        (Target("max_ms", "<=", 3_000),),
    ),
    "catch-up": Scenario(
        "a node without data is filled by the others",
        (Target("loop_busy_max_ms", "<=", 50),),
    ),
    "backlog": Scenario(
        "1 GB stored, read slowly from the start while producing",
        (Target("rss_mb", "<=", 400),),
    ),
    "soak": Scenario(
        "resource growth over an accelerated week; runs for 10 times --seconds",
        (
            Target("cpu_growth", "<=", 1.2),
            Target("rss_growth", "<=", 1.2),
            Target("descriptors_growth", "<=", 1.2),
            Target("disk_growth", "<=", 1.2),
        ),
        settings={
            "retention_interval_ms": "100",
            "checkpoint_entries_max": "100",
            "tail_budget_bytes": "1MiB",
            "write_buffer_bytes": "1MiB",
            "block_cache_bytes": "1MiB",
            "disk_ballast_bytes": "0",  # a constant that would hide growth
        },
    ),
}


def in_echoes(
    scenario: str, figures: Mapping[str, Any], machine: Mapping[str, Any]
) -> dict[str, float]:
    """The figures of its targets that are in units of the echo that `machine` tells."""
    found: dict[str, float] = {}
    for target in SCENARIOS[scenario].targets:
        figure, echo = _IN_ECHOES.get(target.figure, ("", ""))
        if figure in figures:
            found[target.figure] = round(figures[figure] / machine[echo], 3)
    return found


def judge(scenario: str, figures: Mapping[str, Any], failures: int) -> bool | None:
    """Whether all limits are kept and nothing failed; None when a figure that is asked for could
    not be measured (the processes of somebody else's cluster)."""
    if failures:
        return False
    targets = SCENARIOS[scenario].targets
    if any(target.figure not in figures for target in targets):
        return None
    return all(target.holds(figures[target.figure]) for target in targets)
