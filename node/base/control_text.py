"""Puts the pause and the rate limit of a queue into words, for problems and the command line."""

from __future__ import annotations

from node.base.units import shown_duration
from quorumq.v1.queues_pb2 import DeliveryControls

_PERIOD_NAMES = {1_000: "s", 60_000: "min", 3_600_000: "h", 86_400_000: "d"}


def shown_rate(deliveries: int, period_ms: int) -> str:
    """Returns text such as `20/s` or `5/10s`, which an option accepts again."""
    period = _PERIOD_NAMES.get(period_ms) or shown_duration(period_ms, is_exact=True)
    return f"{deliveries}/{period}"


def described_pause(controls: DeliveryControls, end: str) -> str:
    """Completes "it is ...". `end` words the end time, and is left out if there is none."""
    until = f" {end}" if controls.HasField("paused_until_ms") else ""
    return f"paused{_by(controls.paused_by)}{until}"


def described_limit(controls: DeliveryControls) -> str:
    """Completes "it is ..."."""
    rate = shown_rate(controls.rate_limit, controls.rate_period_ms)
    return f"limited to {rate}{_by(controls.limited_by)}"


def _by(source: str) -> str:
    return f" by {source}" if source else ""
