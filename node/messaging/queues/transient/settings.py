"""Holds the settings of a transient queue, which all of its parts read."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from node.messaging.queues.transient.directory import TransientTarget
from node.partition.queues.update import LetterRoute
from node.store.metadata.topics.subscription_settings import rules_of
from quorumq.v1 import queues_pb2 as pb


class QueueLimits(NamedTuple):
    """The `QueueRules` that apply to every message, with infinity in place of no limit."""

    ttl_ms: float
    length_max: float
    bytes_max: float
    rejects_overflow: bool  # A full queue refuses new messages.
    drops_overflow: bool  # The queue has a limit, and drops its oldest messages to meet it.


def limits_of(config: pb.QueueConfig) -> QueueLimits:
    rules = rules_of(config)
    is_limited = rules.length_max is not None or rules.length_bytes_max is not None
    return QueueLimits(
        ttl_ms=_or_infinity(rules.message_ttl_ms),
        length_max=_or_infinity(rules.length_max),
        bytes_max=_or_infinity(rules.length_bytes_max),
        rejects_overflow=rules.rejects_overflow,
        drops_overflow=is_limited and not rules.rejects_overflow,
    )


def _or_infinity(limit: int | None) -> float:
    return inf if limit is None else limit


class QueueSettings:
    """The address and the settings of one queue. Policies can change the settings at any time."""

    def __init__(self, target: TransientTarget, declared: pb.QueueConfig) -> None:
        self.target = target
        self.declared = declared  # by the client
        self.config = declared  # with the values of policies
        self.limits = limits_of(declared)  # of `config`
        self.retry_delays_ms = (0, 0)  # the first and the longest

    def update(self, config: pb.QueueConfig, retry_delays_ms: tuple[int, int]) -> None:
        self.config = config
        self.limits = limits_of(config)
        self.retry_delays_ms = retry_delays_ms

    def exceeds_limits(self, length: int, body_bytes: int) -> bool:
        return length > self.limits.length_max or body_bytes > self.limits.bytes_max

    def dead_letter_route(self) -> LetterRoute | None:
        config = self.config
        if not config.HasField("dead_letter_exchange"):
            return None
        key = config.dead_letter_routing_key if config.HasField("dead_letter_routing_key") else None
        return LetterRoute(config.dead_letter_exchange, key)
