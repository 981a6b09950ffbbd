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
    settings that it runs with, unless `--set` overrides them. `secure`: it implies `--secure`.
    `http`: its nodes serve the HTTP API. `sqs`: they serve the SQS protocol. `kafka`: they
    serve the Kafka protocol. `amqp`: they serve AMQP 0-9-1. `redis`: they serve Redis Streams.
    `mqtt`: they serve MQTT. `tiered`: they have a remote store, and the scenario chooses the topics
    that use it."""

    meaning: str
    targets: tuple[Target, ...]
    sizes: tuple[float, ...] = (1.0,)
    settings: Mapping[str, str] = field(default_factory=dict)
    secure: bool = False
    http: bool = False
    sqs: bool = False
    kafka: bool = False
    amqp: bool = False
    redis: bool = False
    mqtt: bool = False
    tiered: bool = False
    nodes_min: int = 3  # with Kafka, AMQP, Redis or MQTT


PHASES = (
    "create",
    "existing",
    "idle",
    "latency",
    "kill",
    "catch-up",
    "backup",
    "expire",
    "recreate",
)

# Buffers that fill slowly, and a constant on the disk, would hide growth.
_SMALL_BUFFERS = {
    "tail_budget_bytes": "1MiB",
    "write_buffer_bytes": "1MiB",
    "block_cache_bytes": "1MiB",
    "disk_ballast_bytes": "0",
}
SCENARIOS: Mapping[str, Scenario] = {
    "latency": Scenario(
        "p50 and p99 latency of one durable produce at a time, 100 B",
        (Target("p50_echoes", "<=", 2.8), Target("p99_ms", "<=", 6)),
    ),
    "produce": Scenario(
        "throughput of one producer, 100 B records, 6 partitions",
        (Target("records_per_s", ">=", 100_000),),
    ),
    "produce-1k": Scenario(
        "throughput of one producer, 1 KiB records", (Target("mb_per_s", ">=", 40),)
    ),
    "read": Scenario(
        "throughput of one reader, 100 B records, as records and as batches",
        (
            Target("as_records_per_s", ">=", 1_000_000),
            Target("by_batches_per_s", ">=", 2_000_000),
        ),
    ),
    "search": Scenario(
        "speed of finding one JSON record among 100,000, relative to kcat and jq",
        (Target("speed_ratio", ">=", 1),),
        kafka=True,
    ),
    "unary": Scenario(
        "throughput of 64 plain gRPC stubs, one record per call, through any node",
        (Target("echo_share", ">=", 0.5),),
    ),
    "workers": Scenario(
        "throughput and CPU per record of one node with 1, 2 and 8 workers; runs six times",
        (Target("speedup_of_2", ">=", 1.5), Target("cpu_ratio_of_8", "<=", 1.3)),
    ),
    "transaction": Scenario(
        "latency of one native transaction at a time, relative to a plain produce",
        (Target("ratio", "<=", 4),),
    ),
    "transaction-memory": Scenario(
        "memory over 1,000,000 transactions, half of them aborted; ignores --seconds",
        (Target("rss_growth", "<=", 1.1),),
        settings=_SMALL_BUFFERS,
    ),
    "memory-limit": Scenario(
        "peak memory of a 1 GiB node under 200 bulk producers and 2,000 slow consumers",
        (Target("peak_rss_mb", "<=", (1 << 30) // 10**6),),
        settings={"memory_limit": "1GiB"},
        nodes_min=1,
        kafka=True,
        amqp=True,
        redis=True,
        mqtt=True,
    ),
    "failover": Scenario(
        "p50 and p99 time from a leader's kill to the next acknowledgement",
        (Target("p50_ms", "<=", 1_000), Target("p99_ms", "<=", 2_500)),
    ),
    "transfer": Scenario(
        "p99 latency during leadership transfers under load", (Target("p99_ms", "<=", 150),)
    ),
    "queue": Scenario(
        "queue throughput with one producer, three consumers and individual acks",
        (Target("ratio", ">=", 0.12),),
    ),
    "queue-drain": Scenario(
        "throughput of one consumer draining a queue with individual acks",
        (Target("ratio", ">=", 0.2),),
    ),
    "queue-random": Scenario(
        "queue-drain with acks in random order and 5% failures",
        (Target("ratio", ">=", 0.06),),
    ),
    "queue-keys": Scenario(
        "queue throughput with per-key ordering over 10,000 keys",
        (Target("ratio", ">=", 0.08),),
    ),
    "queue-idle": Scenario(
        "CPU per job with 1,000 idle workers relative to 10, and memory",
        (Target("ratio", "<=", 2), Target("rss_mb", "<=", 400)),
    ),
    "delayed": Scenario(
        "p99 lateness of 1,000,000 delayed records due within a minute",
        (Target("p99_ms", "<=", 1_000), Target("rss_mb", "<=", 500)),
    ),
    "queue-latency": Scenario(
        "p50 and p99 end-to-end queue latency at 1,000 records/s",
        (Target("ratio", "<=", 2), Target("p99_ms", "<=", 10)),
    ),
    "queue-failover": Scenario(
        "p50 and p99 time from a leader's kill to the next delivery, without duplicates",
        (Target("p50_ms", "<=", 500), Target("p99_ms", "<=", 2_500)),
    ),
    "stuck": Scenario(
        "disk use and throughput with 1 GB consumed behind an unacknowledged record",
        (
            Target("disk_mb", "<=", 256),
            Target("ratio", ">=", 0.2),
            Target("restart_ms", "<=", 3_000),
        ),
    ),
    "stream": Scenario(
        "throughput of the slowest of three stream subscriptions reading a backlog",
        (Target("ratio", ">=", 0.3),),
    ),
    "noisy-neighbour": Scenario(
        "p99 produce latency beside a client that offers ten times its quota, relative to alone",
        (Target("stream_ratio", "<=", 2), Target("unary_ratio", "<=", 2)),
        secure=True,
    ),
    "wide-routing": Scenario(
        "longest wait of a publisher beside a fan-out to 500 queues or 10,000 headers bindings",
        (Target("fan_out_max_ms", "<=", 100), Target("headers_max_ms", "<=", 100)),
    ),
    "console-cost": Scenario(
        "produce throughput while a console is open, relative to alone",
        (Target("ratio", ">=", 0.95),),
        http=True,
    ),
    "sqs-send": Scenario(
        "throughput of 64 concurrent single SQS sends, relative to unary",
        (Target("ratio", ">=", 1.5),),
        sqs=True,
    ),
    "sqs-batch": Scenario(
        "SQS messages sent, received and deleted in tens, relative to unary",
        (Target("ratio", ">=", 3),),
        sqs=True,
    ),
    "sqs-idle": Scenario(
        "CPU and memory that 1,000 idle SQS long polls add to all nodes together",
        (Target("added_cpu_percent", "<=", 5), Target("added_rss_mb", "<=", 100)),
        sqs=True,
    ),
    "sns-fan-out": Scenario(
        "CPU of an SNS publish to ten queues, relative to an SQS send plus that fan-out over AMQP",
        (Target("ratio", "<=", 1.5), Target("raw_ratio", "<=", 1.5)),
        sqs=True,
        amqp=True,
        nodes_min=1,
    ),
    "sns-filters": Scenario(
        "CPU of an SNS publish through 1,000 filtered subscriptions, relative to 100",
        (Target("ratio", "<=", 10),),
        sqs=True,
    ),
    "idle": Scenario(
        "CPU and memory with 300 idle partitions",
        (Target("cpu_percent", "<=", 10), Target("rss_mb", "<=", 250)),
    ),
    "scale": Scenario(
        "topic creation, deletion and node restart with many partitions",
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
    "kafka-produce": Scenario(
        "throughput and memory with one confluent-kafka producer, 100 B records",
        (Target("rss_mb", "<=", 400),),
        kafka=True,
    ),
    "kafka-fetch": Scenario(
        "throughput and memory with one confluent-kafka consumer, 100 B records",
        (Target("rss_mb", "<=", 400),),
        kafka=True,
    ),
    "kafka-failover": Scenario(
        "time until a confluent-kafka producer resumes after its leader is killed",
        (Target("max_ms", "<=", 1_500),),
        kafka=True,
    ),
    "amqp-publish": Scenario(
        "throughput and memory with one AMQP publisher with confirms, 100 B messages",
        (Target("rss_mb", "<=", 400),),
        amqp=True,
    ),
    "amqp-consume": Scenario(
        "throughput and memory with one AMQP consumer, prefetch 100",
        (Target("rss_mb", "<=", 400),),
        amqp=True,
    ),
    "amqp-workers": Scenario(
        "throughput and memory with 16 AMQP consumers, prefetch 1",
        (Target("rss_mb", "<=", 400),),
        amqp=True,
    ),
    "amqp-connections": Scenario(
        "memory of a node with 1,000 AMQP connections, each with a consumer",
        (Target("rss_mb", "<=", 400),),
        amqp=True,
    ),
    "redis-backlog": Scenario(
        "memory with a Redis stream of 10,000,000 entries, of which 1,000,000 are pending",
        (Target("rss_mb", "<=", 400),),
        redis=True,
    ),
    "many-queues": Scenario(
        "creation, memory, failover, backup and expiry of 1,000,000 streams or queues",
        (
            Target("created_per_s", ">=", 2_000),
            Target("cpu_ratio", "<=", 3),
            Target("creation_rss_mb", "<=", 400),
            Target("idle_rss_mb", "<=", 400),
            Target("idle_cpu_percent", "<=", 5),
            Target("first_ratio", "<=", 2),
            Target("resume_ms", "<=", 2_000),
            Target("restart_ms", "<=", 5_000),
            Target("catch_up_rss_mb", "<=", 400),
            Target("restore_rss_mb", "<=", 400),
            Target("restore_million_min", "<=", 15),
        ),
        amqp=True,
        redis=True,
    ),
    "fan-out": Scenario(
        "a message for 200 and for 10,000 offline MQTT sessions",
        (
            Target("broadcast_s", "<=", 5),
            Target("clean_ratio", "<=", 3),
            Target("persistent_ratio", "<=", 3),
        ),
        mqtt=True,
    ),
    "mqtt-devices": Scenario(
        "memory, a broadcast and a node's death with 15,000 MQTT clients and 200,000 offline ones",
        (Target("rss_mb", "<=", 500), Target("reconnect_s", "<=", 30)),
        # With 20,000 open files, the TCP port would otherwise get fewer than 7,500 of them.
        settings={"mqtt_websocket_connections_max": "16"},
        mqtt=True,
    ),
    "restart": Scenario(
        "restart time of a killed node with 1,000,000 records",
        (Target("max_ms", "<=", 3_000),),
    ),
    "restart-queues": Scenario(
        "restart time of a killed node with 100 busy queues",
        (Target("max_ms", "<=", 3_000),),
    ),
    "catch-up": Scenario(
        "event loop stalls while an empty node catches up",
        (Target("loop_busy_max_ms", "<=", 50),),
    ),
    "rebuild": Scenario(
        "produce latency while a node with 10 GB is rebuilt, with and without a rate limit",
        (Target("limited_ratio", "<=", 2),),
        settings={"disk_ballast_bytes": "0", "transfer_bytes_per_s": "10MB"},
    ),
    "backup": Scenario(
        "memory and produce throughput while 5 GB are backed up",
        (Target("added_rss_mb", "<=", 200), Target("produce_share", ">=", 0.6)),
    ),
    "mirror": Scenario(
        "a standby's copy rate, its lag at 10,000 records/s, and the promotion of 1,000 queues",
        (
            Target("copy_share", ">=", 0.5),
            Target("lag_p99_ms", "<=", 2_000),
            Target("distant_lag_p99_ms", "<=", 2_000),
            Target("promotion_s", "<=", 10),
            Target("dedicated_promotion_s", "<=", 10),
        ),
    ),
    "backlog": Scenario(
        "memory with a 1 GB backlog, a slow reader and a producer",
        (Target("rss_mb", "<=", 400),),
    ),
    "tiered": Scenario(
        "memory, disk use, reads and node replacement with 20 GB in an S3 store and 1 GB local",
        (
            Target("rss_mb", "<=", 400),
            Target("read_ratio", ">=", 0.5),
            Target("replacement_ratio", "<=", 1.5),
        ),
        settings={"disk_ballast_bytes": "0"},
        tiered=True,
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
            **_SMALL_BUFFERS,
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
