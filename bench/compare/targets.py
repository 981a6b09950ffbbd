"""Defines the lowest relative speed that quorumq should reach, by comparison and workload."""

from __future__ import annotations

from collections.abc import Mapping

from bench.compare.install import (
    ACTIVEMQ_PROTOCOL,
    AMQP_PROTOCOL,
    FLOOR,
    KAFKA_PROTOCOL,
    MIRROR_MAKER,
    MQTT_PROTOCOL,
    PATTERNS,
    REDIS_PROTOCOL,
    STEADY,
)

RELATIVE_SPEEDS_MIN: Mapping[str, Mapping[str, float]] = {
    # Below saturation, both brokers deliver the offered rate, give or take the timing of reports.
    STEADY: {"light": 0.97, "busy": 0.97, "saturated": 3, "wide": 0.97, "large": 0.97},
    FLOOR: {"single": 1 / 1.6},
    "rabbitmq": {"single": 1 / 1.2, "1-worker": 1, "16-workers": 1.5, "large-window": 2},
    KAFKA_PROTOCOL: {
        "bulk": 1.1,
        "fetch": 0.5,
        "transaction": 1,
        "transaction-paced": 1,
        "transform": 1,
        "shares": 1,
    },
    AMQP_PROTOCOL: {
        "single": 1,
        "bulk": 1.5,
        "large-window": 1,
        "16-workers": 1,
        "16-workers-limits": 1,
        "get": 1,
        "creation": 15,
        "fan-out": 2,
        "bulk-1.0": 1.5,
        "consume-1.0": 1.5,
    },
    REDIS_PROTOCOL: {"bulk": 1, "64-connections": 0.7, "read-group": 0.9, "creation": 0.15},
    MIRROR_MAKER: {"backlog": 1},
    ACTIVEMQ_PROTOCOL: {"64-producers": 1, "consume": 1, "16-workers": 1},
    MQTT_PROTOCOL: {"64-publishers": 1},
}
_PATTERN_SPEED_MIN = 2


def speed_target(comparison: str, workload: str) -> float | None:
    if comparison in PATTERNS:
        return _PATTERN_SPEED_MIN
    return RELATIVE_SPEEDS_MIN.get(comparison, {}).get(workload)
