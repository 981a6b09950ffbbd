"""Enforces the limits of principals on this node: bytes per second and connections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from enum import StrEnum

from node.auth.permissions import Principal
from node.auth.rate_limit import TokenBucket, throttled
from node.metadata.security.model import DEFAULT_PRINCIPAL
from node.metadata.security.tables import SecurityTables
from node.observability.counters import NodeCounters

# A paused stream checks this often whether its quota has changed.
_PAUSE_STEP_S = 0.25


class Traffic(StrEnum):
    """Selects a byte rate by the name of its limit."""

    PRODUCE = "produce_bytes_per_s"
    CONSUME = "consume_bytes_per_s"


class PrincipalQuotas:
    """Meters each principal's traffic. A burst of one second's worth passes without delay."""

    def __init__(self, catalog: SecurityTables, counters: NodeCounters) -> None:
        self._catalog = catalog
        self._counters = counters
        self._buckets: dict[tuple[str, Traffic], TokenBucket] = {}
        self._calls: dict[str, Counter[str]] = {}  # by principal and connection

    def enter(self, principal: Principal, connection_id: str) -> None:
        """Counts a call until `leave`. Raises RequestRefused THROTTLED for an excess connection."""
        calls = self._calls.setdefault(principal.name, Counter())
        if connection_id not in calls:
            limit = self._limit(principal, "connections_max")
            if 0 < limit <= len(calls):
                self._counters.quota_throttled_requests += 1
                text = f"{principal.name} has reached its quota of {limit} connections to this node"
                raise throttled(text, 1.0, ("connections_max", limit))
        calls[connection_id] += 1

    def leave(self, principal: Principal, connection_id: str) -> None:
        calls = self._calls[principal.name]
        calls[connection_id] -= 1
        if not calls[connection_id]:
            del calls[connection_id]
            if not calls:
                del self._calls[principal.name]

    def check(self, principal: Principal, traffic: Traffic, *, wait_s_max: float = 0.0) -> None:
        """Raises RequestRefused THROTTLED if more traffic would wait longer than `wait_s_max`."""
        bucket = self._bucket(principal, traffic)
        if bucket is not None and (wait_s := bucket.wait_s()) > wait_s_max:
            self._counters.quota_throttled_requests += 1
            limit = traffic.value, int(bucket.rate)
            text = f"{principal.name} has exceeded its quota {limit[0]} of {limit[1]}"
            raise throttled(text, wait_s, limit)

    def charge(self, principal: Principal, traffic: Traffic, size: int) -> None:
        if (bucket := self._bucket(principal, traffic)) is not None:
            bucket.take(size)

    def wait_s(self, principal: Principal, traffic: Traffic) -> float:
        bucket = self._bucket(principal, traffic)
        return 0.0 if bucket is None else bucket.wait_s()

    def limits(self, principal: Principal, traffic: Traffic) -> bool:
        return self._limit(principal, traffic) > 0

    def pauses(self, principal: Principal, traffic: Traffic, size: int) -> Iterator[float]:
        """Charges `size`, and yields the seconds to sleep until earlier traffic is paid for.

        The charge comes first, so that concurrent streams take turns in order of arrival. It is
        refunded if the caller stops early.
        """
        bucket = self._bucket(principal, traffic)
        if bucket is None:
            return
        debt = -bucket.level
        bucket.take(size)
        self._counters.quota_throttled_requests += debt > 0
        try:
            while debt > 0 and self._bucket(principal, traffic) is bucket:
                step_s = min(_PAUSE_STEP_S, debt / bucket.rate)
                debt -= _PAUSE_STEP_S * bucket.rate
                yield step_s
        except GeneratorExit:
            bucket.take(-size)
            raise

    def forget_idle(self) -> None:
        """Drops the buckets that equal new ones."""
        self._buckets = {key: bucket for key, bucket in self._buckets.items() if not bucket.is_full}

    def _bucket(self, principal: Principal, traffic: Traffic) -> TokenBucket | None:
        rate = self._limit(principal, traffic)
        if not rate:
            return None
        bucket = self._buckets.get((principal.name, traffic))
        if bucket is None:
            bucket = self._buckets[principal.name, traffic] = TokenBucket(rate, rate)
        bucket.rate = bucket.burst = rate
        return bucket

    def _limit(self, principal: Principal, name: str) -> int:
        if not principal.is_unrestricted:
            for key in (principal.name, DEFAULT_PRINCIPAL):
                quota = self._catalog.quotas.get((key, ""))
                if quota is not None and (limit := int(getattr(quota, name))):
                    return limit
        return 0
