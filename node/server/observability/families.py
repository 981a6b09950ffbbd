"""Builds Prometheus metric families. Names are given without the prefix `quorumq_`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

# A single value, or one for each series. A key is the label's value, or a tuple for several labels.
Values = float | Mapping[Any, float]


def gauge(name: str, meaning: str, values: Values, *labels: str) -> Metric:
    return _filled(GaugeMetricFamily(f"quorumq_{name}", meaning, labels=labels), values)


def counter(name: str, meaning: str, values: Values, *labels: str) -> Metric:
    return _filled(CounterMetricFamily(f"quorumq_{name}", meaning, labels=labels), values)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, values: Values) -> Metric:
    series = values.items() if isinstance(values, Mapping) else [((), values)]
    for key, value in series:
        labels = key if isinstance(key, tuple) else [key]
        family.add_metric([str(label) for label in labels], value)
    return family
