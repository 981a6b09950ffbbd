"""`quorumq bench` measures a running cluster through a temporary topic."""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack
from typing import Any

import click

from node.cli.framework import failures, option
from node.cli.framework.configs import config_option, settings_given
from node.cli.framework.numbers import ByteSize, FiniteRange, Seconds
from node.cli.framework.output import Output
from node.cli.framework.session import current_settings, options, run
from node.cli.nodes.load_generator import SEQUENCE_BYTES, LoadGenerator, LoadProfile
from quorumq import Client, QuorumqError
from quorumq.errors import NotFound
from quorumq.v1 import admin_pb2 as pb

_RETENTION_BYTES = 256 << 20
_RETENTION_MS = 3_600_000  # This frees the space if a killed run leaves its topic behind.
_BATCH_BYTES = 50_000
_BATCHES_PER_S_MIN = 100
_CONCURRENCY = 8
_SUBSCRIPTION = "bench"

_load_options = options(
    option.with_default(
        "--seconds", type=Seconds(min=0.1), default=10, help="Length of the measurement."
    ),
    option.with_default(
        "--warmup",
        "warmup_s",
        type=Seconds(min=0),
        default=2,
        help="Length of the warm-up, in seconds or with a unit.",
    ),
    option.with_default(
        "--size",
        "record_bytes",
        type=ByteSize(SEQUENCE_BYTES, 16 << 20),
        default=100,
        help="Size of each record value.",
    ),
    click.option(
        "--batch",
        type=click.IntRange(1, 10_000),
        help="Records per batch. Default: up to 50 kB, or 1 for the latency scenario.",
    ),
    click.option(
        "--concurrency",
        type=click.IntRange(1, 1_000),
        help=f"Batches in flight. Default: {_CONCURRENCY}, or 1 for the latency scenario.",
    ),
    click.option(
        "--rate",
        type=FiniteRange(min=0, min_open=True),
        help="Target records per second. Default: unlimited.",
    ),
)


@click.command("bench")
@click.argument("scenario", type=click.Choice(["produce", "latency", "queue"]), default="produce")
@_load_options
@option.positive("--partitions", help="Number of partitions. Default: 3.")
@config_option(pb.TopicConfig)
@option.flag("--json", "as_json", help="Same as -o jsonl.")
def command(
    scenario: str,
    partitions: int | None,
    more: tuple[str, ...],
    as_json: bool,
    **load: Any,
) -> None:
    """Measure the throughput and latency of a running cluster.

    The command creates a temporary topic and deletes it afterwards. The scenarios are:

    \b
      produce  Produce batches of records (the default).
      latency  Produce one record at a time.
      queue    Produce batches, and consume and acknowledge them from a queue.

    Latency is measured per batch, until it is stored or, for a queue, received. With --rate, it
    includes the time that a batch was behind schedule.
    """
    profile = _profile(scenario, load, current_settings().timeout_s)
    config: dict[str, Any] = {
        "partitions": 3,
        "retention_bytes": _RETENTION_BYTES,
        "retention_ms": _RETENTION_MS,
        **settings_given(pb.TopicConfig, more, {"partitions": partitions}),
    }
    result = run(lambda client: benchmark(client, scenario, profile, pb.TopicConfig(**config)))
    Output("jsonl" if as_json else current_settings().output).one(result)


def _profile(scenario: str, load: dict[str, Any], timeout_s: float) -> LoadProfile:
    batch = _BATCH_BYTES // load["record_bytes"]
    if load["rate"] is not None:
        batch = min(batch, int(load["rate"] / _BATCHES_PER_S_MIN))
    batch, concurrency = (1, 1) if scenario == "latency" else (max(1, batch), _CONCURRENCY)
    chosen = {"batch": load["batch"] or batch, "concurrency": load["concurrency"] or concurrency}
    return LoadProfile(**load | chosen, timeout_s=timeout_s)


async def benchmark(
    client: Client, scenario: str, profile: LoadProfile, config: pb.TopicConfig
) -> dict[str, Any]:
    """Runs a scenario on a new topic, and deletes the topic even if the run fails."""
    topic = f"bench-{secrets.token_hex(6)}"
    timeout_ms = int(profile.timeout_s * 1000)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(_delete_topic, client, topic)
        created = await client.admin.create_topic(topic, config=config)
        consumer = None
        if scenario == "queue":
            await client.admin.create_subscription(topic, _SUBSCRIPTION, kind="queue")
            consumer = client.consumer(
                topic,
                _SUBSCRIPTION,
                window_records=10_000,
                timeout_ms=timeout_ms,
            )
            await stack.enter_async_context(consumer)
        producer = client.producer(
            topic, linger_ms=0, delivery_timeout_ms=timeout_ms, open_timeout_ms=timeout_ms
        )
        await stack.enter_async_context(producer)
        measured = await LoadGenerator(profile, producer, consumer, created.config.partitions).run()
    return {
        "scenario": scenario,
        "partitions": created.config.partitions,
        "replication_factor": created.config.replication_factor,
        "record_bytes": profile.record_bytes,
        "batch": profile.batch,
        "concurrency": profile.concurrency,
        **measured,
    }


async def _delete_topic(client: Client, topic: str) -> None:
    try:
        await client.admin.delete_topic(topic)
    except NotFound:
        pass  # Its creation failed.
    except QuorumqError as error:
        failures.warn(f"cleanup failed ({error.message}); run `quorumq topic delete {topic}`")
