"""Enforces the limits of principals on this node: bytes per second and connections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from enum import StrEnum

from cluster.api import TokenBucket
from node.api.auth.permissions import Principal
from node.base.counters import NodeCounters
from node.base.rpc.errors import throttled
from node.store.metadata.security.tables import SecurityTables

# A paused stream checks this often whether its quota has changed.
_PAUSE_STEP_S = 0.25


class Traffic(StrEnum):
    """Selects a byte rate by the name of its limit."""

    PRODUCE = "produce_bytes_per_s"
    CONSUME = "consume_bytes_per_s"


class PrincipalQuotas:
    """Meters each principal's traffic. A burst of one second's worth passes without delay.

    Bytes are taken from a token bucket, which can go into debt. Later traffic is then refused
    (`check`) or delayed (`pauses`). A connection counts while it has a call between `enter` and
    `leave`. A limit of 0 means no limit.

    On a node with several workers, SharedLimits sets `on_charge` and `claim_slot`. A further
    connection then takes one of this worker's `spare_slots`, and returns it when it ends.
    """

    def __init__(self, catalog: SecurityTables, counters: NodeCounters) -> None:
        self._catalog = catalog
        self._counters = counters
        self._buckets: dict[tuple[str, Traffic], TokenBucket] = {}
        self._calls: dict[str, Counter[str]] = {}  # open calls, by principal and connection id
        self.on_charge: Callable[[str, Traffic, int], None] | None = None
        self.claim_slot: Callable[[str, int], Awaitable[None]] | None = None
        self.spare_slots = Counter[str]()  # by principal

    async def prepare_entry(self, principal: Principal, connection_id: str) -> None:
        """Claims a slot from the other workers if `enter`, which must follow at once, needs one."""
        name = principal.name
        limit = self._limit(principal, "connections_max")
        is_new = connection_id not in self._calls.get(name, ())
        lacks_slot = is_new and not self.spare_slots[name] and self.connection_count(name) < limit
        if lacks_slot and self.claim_slot is not None:
            await self.claim_slot(name, limit)

    def connection_count(self, principal: str) -> int:
        return len(self._calls.get(principal, ()))

    def enter(self, principal: Principal, connection_id: str) -> None:
        """Counts a call until `leave`. Raises RequestRefused THROTTLED for an excess connection."""
        calls = self._calls.get(principal.name) or Counter()
        if connection_id not in calls:
            limit = self._limit(principal, "connections_max")
            needs_slot = limit > 0 and self.claim_slot is not None
            is_at_limit = 0 < limit <= len(calls)
            if is_at_limit or (needs_slot and not self.spare_slots[principal.name]):
                self._counters.quota_throttled_requests += 1
                text = f"{principal.name} has reached its quota of {limit} connections to this node"
                raise throttled(text, 1.0, ("connections_max", limit))
            if needs_slot:
                self.spare_slots[principal.name] -= 1
            self._calls[principal.name] = calls
        calls[connection_id] += 1

    def leave(self, principal: Principal, connection_id: str) -> None:
        calls = self._calls[principal.name]
        calls[connection_id] -= 1
        if not calls[connection_id]:
            del calls[connection_id]
            if self.claim_slot is not None and self._limit(principal, "connections_max"):
                self.spare_slots[principal.name] += 1
            if not calls:
                del self._calls[principal.name]

    def check(self, principal: Principal, traffic: Traffic, *, wait_s_max: float = 0.0) -> None:
        """Raises RequestRefused THROTTLED if more traffic would wait longer than `wait_s_max`."""
        bucket = self._bucket(principal, traffic)
        if bucket is not None and (wait_s := bucket.wait_s()) > wait_s_max:
            self._counters.quota_throttled_requests += 1
            limit = traffic.value, int(bucket.rate)
            text = f"{principal.name} has exceeded its quota {traffic.value} of {int(bucket.rate)}"
            raise throttled(text, wait_s, limit)

    def charge(self, principal: Principal, traffic: Traffic, size: int) -> None:
        if (bucket := self._bucket(principal, traffic)) is not None:
            self._take(bucket, principal, traffic, size)

    def charge_reported(self, principal: str, traffic: Traffic, size: int) -> None:
        """Charges traffic that has passed through another worker of this node."""
        if rate := self._catalog.principal_limit(principal, traffic):
            self._bucket_at(principal, traffic, rate).take(size)

    def wait_s(self, principal: Principal, traffic: Traffic) -> float:
        bucket = self._bucket(principal, traffic)
        return 0.0 if bucket is None else bucket.wait_s()

    def is_delaying(self, user: str, traffic: Traffic) -> bool:
        bucket = self._buckets.get((user, traffic))
        is_limited = self._catalog.principal_limit(user, traffic) > 0
        return is_limited and bucket is not None and bucket.wait_s() > 0

    def limits(self, principal: Principal, traffic: Traffic) -> bool:
        return self._limit(principal, traffic) > 0

    def limits_connections(self, principal: Principal) -> bool:
        return self._limit(principal, "connections_max") > 0

    def pauses(self, principal: Principal, traffic: Traffic, size: int) -> Iterator[float]:
        """Charges `size`, and yields the seconds to sleep until the quota covers earlier traffic.

        The charge comes first, so that concurrent streams take turns in order of arrival. It is
        refunded if the caller stops early.
        """
        bucket = self._bucket(principal, traffic)
        if bucket is None:
            return
        debt = -bucket.level  # the bytes of earlier traffic that the quota has not covered yet
        self._take(bucket, principal, traffic, size)
        if debt > 0:
            self._counters.quota_throttled_requests += 1
        try:
            # The lookup also updates the bucket's rate, and ends the pause if the quota is gone.
            while debt > 0 and self._bucket(principal, traffic) is bucket:
                step_s = min(_PAUSE_STEP_S, debt / bucket.rate)
                debt -= _PAUSE_STEP_S * bucket.rate
                yield step_s
        except GeneratorExit:
            self._take(bucket, principal, traffic, -size)
            raise

    def forget_idle(self) -> None:
        """Drops the full buckets, and the spare slots, whose quota may have changed."""
        self.spare_slots.clear()
        self._buckets = {key: bucket for key, bucket in self._buckets.items() if not bucket.is_full}

    def _take(self, bucket: TokenBucket, principal: Principal, traffic: Traffic, size: int) -> None:
        bucket.take(size)
        if self.on_charge is not None:
            self.on_charge(principal.name, traffic, size)

    def _bucket(self, principal: Principal, traffic: Traffic) -> TokenBucket | None:
        rate = self._limit(principal, traffic)
        return self._bucket_at(principal.name, traffic, rate) if rate else None

    def _bucket_at(self, principal: str, traffic: Traffic, rate: int) -> TokenBucket:
        """Returns the principal's bucket, created or adjusted to have this rate."""
        bucket = self._buckets.get((principal, traffic))
        if bucket is None:
            bucket = self._buckets[principal, traffic] = TokenBucket(rate, rate)
        bucket.rate = bucket.burst = rate
        return bucket

    def _limit(self, principal: Principal, name: str) -> int:
        if principal.is_unrestricted:
            return 0
        return self._catalog.principal_limit(principal.name, name)
