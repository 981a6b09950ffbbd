"""One scenario from beginning to end: a cluster for it, its figures, the line that tells them."""

from __future__ import annotations

import importlib
import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from bench.cluster import ClusterFailed, ExternalCluster, LaunchedCluster, MeasuredCluster
from bench.loop_gaps import loop_gaps
from bench.machine import yardstick
from bench.object_store import S3
from bench.profiler import Profiler
from bench.setup import Result, Setup
from bench.storage import prepared_storage, tier_all_topics
from bench.targets import SCENARIOS, in_echoes, judge

REPLICATION_FACTOR_MAX = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """`kills` None = as the scenario thinks right. `external`: "host:port,..." of a cluster to
    measure instead of a new one of `nodes` nodes, "" = none. `tiered`: the kind of store to which
    all topics are offloaded, "" = none."""

    seconds: float = 30.0
    warmup_s: float = 5.0
    kills: int | None = None
    scale: float = 1.0
    nodes: int = 3
    settings: Mapping[str, str] = field(default_factory=dict)
    external: str = ""
    secure: bool = False
    tiered: str = ""
    encrypted: bool = False
    http: bool = False
    sqs: bool = False
    kafka: bool = False
    amqp: bool = False
    redis: bool = False
    mqtt: bool = False
    protocol: str = "redis"
    phases: tuple[str, ...] = ()

    def cluster(self, more_settings: Mapping[str, str]) -> MeasuredCluster:
        if self.external:
            return ExternalCluster(self.external)
        return LaunchedCluster(
            nodes=self.nodes,
            settings={**more_settings, **self.settings},
            secure=self.secure,
            http=self.http,
            sqs=self.sqs,
            kafka=self.kafka,
            amqp=self.amqp,
            redis=self.redis,
            mqtt=self.mqtt,
        )


async def measure(
    scenario: str, options: Options, *, profiler: Profiler | None = None
) -> dict[str, Any]:
    """The line of a scenario of bench/targets.py. Raises ClusterFailed, NoProfiler, NoYardstick,
    QuorumqError and AioRpcError, each maybe in an ExceptionGroup."""
    machine = {"cores": os.cpu_count(), "load_before": round(os.getloadavg()[0], 2)}
    machine |= await yardstick()
    module = importlib.import_module(f"bench.scenarios.{scenario.replace('-', '_')}")
    options = replace(options, settings={**SCENARIOS[scenario].settings, **options.settings})
    if SCENARIOS[scenario].secure:
        if options.external:
            raise ClusterFailed("this scenario creates users, so it needs a cluster of its own")
        options = replace(options, secure=True)
    if SCENARIOS[scenario].http:
        if options.external:
            raise ClusterFailed("this scenario uses the HTTP API, so it needs a cluster of its own")
        options = replace(options, http=True)
    if SCENARIOS[scenario].sqs:
        if options.external:
            raise ClusterFailed("this scenario uses SQS, so it needs a cluster of its own")
        options = replace(options, sqs=True)
    needs = SCENARIOS[scenario]
    if needs.kafka or needs.amqp or needs.redis or needs.mqtt:
        if options.external or options.secure or options.nodes < needs.nodes_min:
            raise ClusterFailed(
                f"this scenario needs {needs.nodes_min} or more plaintext nodes of its own"
            )
        options = replace(options, kafka=needs.kafka, amqp=needs.amqp, redis=needs.redis)
        options = replace(options, mqtt=needs.mqtt)
    if needs.tiered:
        options = replace(options, tiered=options.tiered or S3)
    if options.external and (options.tiered or options.encrypted):
        raise ClusterFailed("tiering and encryption need a cluster of their own")
    async with (
        prepared_storage(options.tiered, is_encrypted=options.encrypted) as storage,
        options.cluster(storage.settings) as cluster,
    ):
        setup = Setup(
            cluster=cluster,
            seconds=options.seconds,
            warmup_s=options.warmup_s,
            kills=options.kills,
            scale=options.scale,
            replication_factor=min(options.nodes, REPLICATION_FACTOR_MAX),
            profiler=profiler,
            store=storage.store,
            protocol=options.protocol,
            phases=options.phases,
        )
        if options.tiered and not needs.tiered:
            async with setup.administrator() as client:
                await tier_all_topics(client)
        result: Result = await module.run(setup)
        gaps = await loop_gaps(cluster)
    return _line(scenario, options, result, gaps, machine)


def _line(
    scenario: str,
    options: Options,
    result: Result,
    gaps: Mapping[str, Mapping[str, float]],
    machine: dict[str, Any],
) -> dict[str, Any]:
    figures = dict(result.figures)
    for node, node_gaps in gaps.items():
        for figure, ms in node_gaps.items():
            figures[figure] = max(ms, figures.get(figure, 0.0))
        if node in figures.get("processes", ()):
            figures["processes"][node] |= node_gaps
    if figures.get("records_per_s") and len(figures.get("processes", ())) > 1:
        figures["cpu_ms_per_record"] = _cpu_ms_per_record(figures)
    figures |= in_echoes(scenario, figures, machine)
    if "others_cpu_percent" in figures:
        machine["others_cpu_percent"] = figures.pop("others_cpu_percent")
    return {
        "scenario": scenario,
        "commit": measured_commit(),
        "config": {
            "nodes": "external" if options.external else options.nodes,
            "settings": dict(options.settings),
            "secure": options.secure,
            "tiered": options.tiered,
            "encrypted": options.encrypted,
            "warmup_s": options.warmup_s,
            "scale": options.scale,
            **result.config,
        },
        "seconds": round(result.seconds, 3),
        **figures,
        "machine": machine,
        "failures": result.failures,
        "target": {target.figure: str(target) for target in SCENARIOS[scenario].targets},
        "ok": judge(scenario, figures, result.failures),
    }


def _cpu_ms_per_record(figures: Mapping[str, Any]) -> float:
    """Of the nodes and the client together: what a busy machine changes least."""
    percent: float = sum(process["cpu_percent"] for process in figures["processes"].values())
    per_s: int = figures["records_per_s"]
    return round(10 * percent / per_s, 4)


def measured_commit(root: Path = Path(__file__).parent.parent) -> str:
    """Returns the commit of a tree, with `+` if it has changes, or "" outside a repository."""
    command = ["git", "-C", str(root), "describe", "--always", "--dirty=+", "--exclude=*"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return ""
    return done.stdout.strip()
