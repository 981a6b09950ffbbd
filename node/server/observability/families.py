"""Builds Prometheus metric families. Names are given without the prefix `quorumq_`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from node.base.log_buffer import process_buffer

# A single value, or one for each series. A key is the label's value, or a tuple for several labels.
Values = float | Mapping[Any, float]


def gauge(name: str, meaning: str, values: Values, *labels: str) -> Metric:
    return _filled(GaugeMetricFamily(f"quorumq_{name}", meaning, labels=labels), values)


def counter(name: str, meaning: str, values: Values, *labels: str) -> Metric:
    return _filled(CounterMetricFamily(f"quorumq_{name}", meaning, labels=labels), values)


def dropped_lines() -> Metric:
    """Returns the count of this process, which may be a node, a worker or a supervisor."""
    buffer = process_buffer()
    meaning = "Lines that this node could not write to its log, by their kind: log or audit."
    return counter("log_dropped_lines", meaning, buffer.dropped if buffer else {}, "kind")


def _filled(family: GaugeMetricFamily | CounterMetricFamily, values: Values) -> Metric:
    series = values.items() if isinstance(values, Mapping) else [((), values)]
    for key, value in series:
        labels = key if isinstance(key, tuple) else [key]
        family.add_metric([str(label) for label in labels], value)
    return family
