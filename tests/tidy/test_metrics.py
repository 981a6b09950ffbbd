"""Metrics follow the conventions of Prometheus, and whoever reads them knows their names."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from cluster.api import Transfers
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.counters import FLUSH_BOUNDS, Histogram, NodeCounters
from node.base.tls.authority import CertificateAuthority
from node.log.tiering.status import TieringStatus
from node.server.observability.exposition import NodeCollector
from node.server.observability.problem_metrics import problem_gauge
from node.server.observability.replica_metrics import replica_metrics
from node.server.workers.metrics import worker_metrics
from node.store.metadata.catalog import TopicCatalog
from node.store.storage.encryption import EncryptionStatus
from quorumq.testing import fixtures
from tests.tidy.source import ROOT

# What follows a metric's name where it is read; a page calls a histogram as a whole by its name.
SAMPLES = {"gauge": ("",), "counter": ("_total",), "histogram": ("", "_sum", "_count", "_bucket")}
# Other units than seconds and bytes, and abbreviations.
_OTHER_UNIT = re.compile(
    r"_(ns|us|ms|s|sec|secs|millis|milliseconds|minutes|hours|days|b|kb|mb|gb|percent)(_|$)"
)


def families() -> list[Metric]:
    """Of a node that has nothing but a replica of the controller."""
    group = SimpleNamespace(
        group_id=CONTROLLER_GROUP_ID,
        term=1,
        is_leader=True,
        is_quiesced=False,
        failure=None,
        last_index=1,
        commit_index=1,
        applied_index=1,
    )
    certificate = CertificateAuthority.create().certificate
    broker = SimpleNamespace(
        cluster=SimpleNamespace(
            node_id=1,
            peers=(),
            leader_of=lambda _group_id: None,
            clock_ahead_ms=lambda: 0,
            time=SimpleNamespace(jump_ms=0, may_be_downtime=False, now_ms=int, confirmed_ms=int),
            groups=lambda: (group,),
            disk=SimpleNamespace(slow=asyncio.Event(), hangs=False),
            host=SimpleNamespace(transfers=Transfers()),
        ),
        catalog=TopicCatalog(),
        counters=NodeCounters(),
        tiering=SimpleNamespace(status=TieringStatus),
    )
    encryption = SimpleNamespace(status=lambda: EncryptionStatus(True, ["key"], 100, [], []))
    mirrors = SimpleNamespace(tools=SimpleNamespace(board=None))
    sources: Any = SimpleNamespace(
        node_id=1,
        broker=broker,
        engine=SimpleNamespace(
            disk_free_bytes=lambda: 0,
            pressure=0.0,
            flush_running_s=lambda: 0.0,
            flushes=SimpleNamespace(seconds=Histogram(FLUSH_BOUNDS)),
            figure=lambda _name: 0,
        ),
        health=SimpleNamespace(is_ready=True),
        disk=SimpleNamespace(full=False, set_aside=(), encryption=encryption),
        services=SimpleNamespace(inflight_bytes=0, held_requests=0, mirrors=mirrors),
        tls=SimpleNamespace(
            material=SimpleNamespace(
                certificates={"node": certificate},
                trusted_authorities=[certificate],
                intermediates=[],
            ),
            reload_error="",
            plaintext_connections=0,
            failures=0,
        ),
    )
    of_replicas = asyncio.run(replica_metrics(broker.cluster, broker.catalog, ()))
    return [*NodeCollector(sources, of_replicas).collect(), problem_gauge(()), *worker_metrics({})]


def against_conventions(family: Metric) -> Iterator[str]:
    """https://prometheus.io/docs/practices/naming, as `promtool check metrics` has it; and an
    explanation is a sentence about something."""
    name, words = family.name, family.name.split("_")
    if not re.fullmatch(r"quorumq(_[a-z][a-z0-9]*)+", name):
        yield f"{name}: quorumq_ and words in lower case"
    if _OTHER_UNIT.search(name):
        yield f"{name}: the units are seconds and bytes, written in full"
    if {"seconds", "bytes"} & {*words[:-1]}:
        yield f"{name}: the unit is the last word"
    if family.type == "gauge" and words[-1] in ("total", "sum", "count", "bucket"):
        yield f"{name}: a gauge, named like a part of something else"
    if family.type == "histogram" and words[-1] not in ("seconds", "bytes"):
        yield f"{name}: a histogram has a unit"
    if not re.fullmatch(r"(1 while |[A-Z])[^.]+ [^.]+ [^.]+.*\.", family.documentation):
        yield f"{name}: explained by {family.documentation!r}, which is no sentence"


def test_metrics_follow_the_conventions() -> None:
    found = families()
    assert len({family.name for family in found}) == len(found) > 40
    assert [wrong for family in found for wrong in against_conventions(family)] == []


def test_alerts_are_about_metrics_that_there_are() -> None:
    text = (ROOT / "deploy/alerts.yml").read_text()
    expressions = re.findall(r"^ +expr: (.+)$", text, re.MULTILINE)
    assert len(expressions) == text.count("- alert:") > 10
    types = {f.name + suffix: f.type for f in families() for suffix in SAMPLES[f.type]}
    for expression in expressions:
        for name in re.findall(r"\bquorumq_\w+", expression):
            is_rate = bool(re.search(rf"(rate|increase)\({name}[{{[]", expression))
            assert is_rate == (types[name] != "gauge"), f"{types[name]} {name} in {expression}"


def test_errors_are_counted_from_zero() -> None:
    """`increase`, by which alerts know of them, misses the value that a series begins with."""
    shown = {
        sample.labels["reason"]: sample.value
        for family in families()
        for sample in family.samples
        if family.name == "quorumq_errors"
    }
    assert (shown["CORRUPT"], shown["INTERNAL"]) == (0, 0)


def test_whoever_reads_a_metric_knows_its_name() -> None:
    names = [f.name + suffix for f in families() for suffix in SAMPLES[f.type]]
    readers = ("*.md", "bench", "tests/integration", "tests/stress")
    places = subprocess.run(
        ["git", "grep", "-howE", "quorumq_[a-z0-9_]+", "--", *readers],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    read = sorted({*places.stdout.split()} - {*vars(fixtures)})  # Fixtures share the prefix.
    assert len(read) > 10
    assert [name for name in read if name not in names] == []


def as_documented(family: Metric) -> str:
    """Returns the metric's name, labels and type in the notation of the reference page."""
    name = family.name + "_total" if family.type == "counter" else family.name
    labels = family._labelnames  # A family without samples has its labels nowhere else.
    if name.startswith("quorumq_subscription_"):
        assert labels[:2] == ("topic", "subscription")  # The page states these once.
        labels = labels[2:]
    if labels:
        name += "{" + ",".join(labels) + "}"
    return f"`{name}` (histogram)" if family.type == "histogram" else f"`{name}`"


def test_the_reference_lists_each_metric_once_with_its_labels_and_type() -> None:
    page = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    cells = re.findall(r"^\| (`.+?) \|", page, re.MULTILINE)
    documented = [metric for cell in cells for metric in cell.split(", ")]
    assert sorted(documented) == sorted(as_documented(family) for family in families())


def test_the_conventions_can_fail() -> None:
    good = "Records that this node stored."
    for family in (
        GaugeMetricFamily("quorumq_flush_ms", good),
        GaugeMetricFamily("quorumq_bytes_free", good),
        GaugeMetricFamily("quorumq_terms_sum", good),
        GaugeMetricFamily("records", good),
        CounterMetricFamily("quorumq_records", "Records."),
        CounterMetricFamily("quorumq_records", "of this process, since it was started"),
    ):
        assert len(list(against_conventions(family))) == 1, family
    assert list(against_conventions(CounterMetricFamily("quorumq_records", good))) == []
