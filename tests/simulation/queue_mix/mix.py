"""Draws the features, settings and records of a run from its seed."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Any

from node.base.records.groups import GROUP_HEADER
from quorumq.records import encoded_header
from quorumq.v1.records_pb2 import Record
from tests.simulation.queue_mix.limits import LIMITS

FEATURES = (
    *("priority", "delay", "ttl", "key_order", "tenants", "filter", "subjects"),
    *("retries", "dead_letters", "lease_expiry", "lease_limit", "single_active"),
    *("crashes", "slow_jobs", "consumer_priority", "some_partitions", "pulls", "leader_loss"),
    *("resizing", "pauses", "byte_windows", "reconnects", "altering"),
)
# These are drawn last, and only where key order does not take their place.
_UNORDERED_FEATURES = ("groups", "usual_priority")


@dataclass(frozen=True)
class Mix:
    """Describes a run. All `limits` are scaled down, and the run must reach the first one."""

    features: tuple[str, ...]
    limits: tuple[str, ...] = ()
    partitions: int = 1
    windows: tuple[int, ...] = (1, 20)

    def has(self, feature: str) -> bool:
        return feature in self.features

    def draw_settings(self, random: Random) -> dict[str, Any]:
        return {
            "dead_letter_topic": "dead",
            "dead_letter_expired": random.random() < 0.5,
            "failed_attempts_max": random.choice([0, 2, 4, 9]),
            "filter": 'key != "1"' if self.has("filter") else "",
            "lease_ms": 3_000 if self.has("lease_expiry") else 0,
            "leased_records_max": random.choice([1, 4]) if self.has("lease_limit") else 1_000,
            "ordered_by_key": self.has("key_order"),
            "retry_delay_ms": random.choice([0, 100, 2_000]),
            "retry_delay_ms_max": 4_000,
            "single_active_consumer": self.has("single_active"),
            "subject_filter": "job.*" if self.has("subjects") else "",
            "tenant_header": "tenant" if self.has("tenants") and not self.has("key_order") else "",
        }

    def draw_record(self, random: Random) -> Record:
        record = Record(
            subject=random.choice(["job.a", "job.a", "job.b", "job.c", "other"]),
            headers=[encoded_header(("tenant", random.choice("xxyz")))],
        )
        if self.has("filter") or random.random() < 0.9:
            record.key = b"%d" % random.randrange(random.choice([3, 40]))
        if self.has("groups") and random.random() < 0.3:
            record.headers.append(encoded_header((GROUP_HEADER, random.choice("ghi"))))
        if self.has("usual_priority"):
            record.priority = 4
        if self.has("priority") and random.random() < 0.4:
            record.priority = random.randrange(10)
        if self.has("delay") and random.random() < 0.3:
            record.delay_ms = random.randrange(1, 10_000)
        if self.has("ttl") and random.random() < 0.4:
            record.ttl_ms = random.randrange(100, 15_000)
        return record

    def wants(self, record: Record) -> bool:
        if self.has("filter") and record.key == b"1":
            return False
        return not (self.has("subjects") and record.subject == "other")


def draw_mix(seed: int) -> Mix:
    """Consecutive seeds take turns at the limit that has to be reached."""
    random, target = Random(seed), list(LIMITS)[seed % len(LIMITS)]
    features = [
        name
        for name in FEATURES
        if random.random()
        < {"single_active": 0.15, "lease_limit": 0.3, "crashes": 0.7}.get(name, 0.5)
        or name in LIMITS[target].needs
    ]
    others = [name for name in LIMITS if name != target and random.random() < 0.4]
    partitions = random.choice([1, 2, 3, 5])
    windows = tuple(random.choices([1, 1, 2, 7, 50], k=random.randint(1, 5)))
    if "key_order" not in features:
        features += [name for name in _UNORDERED_FEATURES if random.random() < 0.6]
    return Mix(
        features=tuple(name for name in features if name not in LIMITS[target].excludes),
        limits=(target, *(name for name in others if name not in LIMITS[target].prevented_by)),
        partitions=partitions,
        windows=windows,
    )
