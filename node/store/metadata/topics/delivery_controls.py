"""Interprets and checks the pause of a subscription and the rate limit of a queue.

SubscriptionConfig and PolicySettings have the same four fields for them. Operators change these
while a queue runs, so unlike other settings they are not compared when it is declared again.

A pause with an end time is never rewritten. It ends because its readers compare it with the clock.
"""

from __future__ import annotations

from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass

from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.policies_pb2 import PolicySettings

PAUSE_FIELDS = ("paused", "paused_until_ms")
RATE_FIELDS = ("rate_limit", "rate_period_ms")
CONTROL_FIELDS = (*PAUSE_FIELDS, *RATE_FIELDS)

UNTIL_RESUMED = 2**63 - 1  # the end time of a pause that has none
RATE_PERIOD_MS_DEFAULT = 1_000
_LAST_TIME_MS = 253_402_214_400_000  # 9999-12-31, after which a time cannot be formatted
_RANGES = {
    # The lower bound, which is in 2001, catches a duration or a time in seconds.
    "paused_until_ms": (10**12, _LAST_TIME_MS),
    "rate_limit": (1, 1_000_000),
    "rate_period_ms": (1_000, 86_400_000),
}

WithControls = SubscriptionConfig | PolicySettings


@dataclass(frozen=True, slots=True)
class RateLimit:
    """Allows a number of deliveries in each period, over all consumers and partitions."""

    deliveries: int
    period_ms: int

    @property
    def per_second(self) -> float:
        return self.deliveries * 1_000 / self.period_ms


def pause_end_ms(settings: WithControls) -> int:
    """Returns the wall time at which the pause ends, which may have passed, or 0 without one."""
    return settings.paused_until_ms or (UNTIL_RESUMED if settings.paused else 0)


def rate_limit_of(settings: WithControls) -> RateLimit | None:
    if not settings.rate_limit:
        return None
    return RateLimit(settings.rate_limit, settings.rate_period_ms or RATE_PERIOD_MS_DEFAULT)


def has_controls(settings: WithControls) -> bool:
    return any(getattr(settings, name) for name in CONTROL_FIELDS)


def control_violations(settings: WithControls) -> list[tuple[str, str]]:
    """Returns the name of each invalid field, and what is wrong with it."""
    wrong = []
    for name, (least, most) in _RANGES.items():
        value = getattr(settings, name)
        if value and not least <= value <= most:
            wrong.append((name, f"{value} is not within {least} to {most}, or 0"))
    if settings.paused_until_ms and settings.HasField("paused") and not settings.paused:
        wrong.append(("paused_until_ms", "cannot be combined with paused = false"))
    return wrong


def clear_unused_controls(settings: WithControls) -> None:
    """Removes the values that mean "off", which a node of an earlier release would not know."""
    for name in CONTROL_FIELDS:
        if not getattr(settings, name):
            settings.ClearField(name)


def drop_former_pause_end(altered: SubscriptionConfig, changed: Collection[str]) -> None:
    """Keeps the end time of an earlier pause from overruling a change of `paused` alone."""
    if "paused" in changed and "paused_until_ms" not in changed:
        altered.ClearField("paused_until_ms")


def with_kept_controls[C: (SubscriptionConfig, PolicySettings)](wanted: C, current: C) -> C:
    """Returns the settings that result if a definitions file with `wanted` is applied.

    A deploy must not undo what an operator has done during an incident. The rate limit therefore
    stays unless the file has one, and a pause ends or gets shorter only by an explicit "off".
    """
    kept: list[str] = []
    states_pause = wanted.HasField("paused") or wanted.HasField("paused_until_ms")
    resumes = states_pause and not pause_end_ms(wanted)
    if not resumes and pause_end_ms(wanted) <= pause_end_ms(current):
        kept += PAUSE_FIELDS
    if not wanted.HasField("rate_limit"):
        kept += RATE_FIELDS
    result = deepcopy(wanted)
    for name in kept:
        setattr(result, name, getattr(current, name))
    clear_unused_controls(result)
    return result


def without_controls(stored: bytes) -> bytes:
    """Returns stored settings as they would be without a pause or a rate limit."""
    config = SubscriptionConfig.FromString(stored)
    for name in CONTROL_FIELDS:
        config.ClearField(name)
    return config.SerializeToString(deterministic=True)
