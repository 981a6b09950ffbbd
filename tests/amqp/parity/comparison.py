"""Runs the same steps on RabbitMQ and on quorumq."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

from tests.amqp.parity.probe import AmqpProbe, MethodCall

PATIENCE_S = 20.0
Difference = dict[str, tuple[object, object]]


class BrokerPair:
    def __init__(self, theirs: AmqpProbe, ours: AmqpProbe) -> None:
        self._theirs, self._ours = theirs, ours
        self.steps: list[Sequence[MethodCall]] = []
        self.reference: dict[str, Any] = {"queues": {}}

    def run(self, step: Sequence[MethodCall], expected: Difference | None = None) -> Difference:
        """Returns RabbitMQ's and quorumq's value of each observation on which they differ.

        Both brokers deliver, confirm and dead-letter asynchronously. The step is therefore over
        when they differ only as expected, and RabbitMQ has done nothing since the previous look.
        """
        self.steps.append(step)
        self._theirs.run(step)
        self._ours.run(step)
        deadline = time.monotonic() + PATIENCE_S
        self.reference = self._theirs.observe()
        while True:
            ours, before = self._ours.observe(), self.reference
            self.reference = theirs = self._theirs.observe()
            difference = {
                key: (theirs.get(key), ours.get(key))
                for key in sorted({*theirs, *ours})
                if theirs.get(key) != ours.get(key)
            }
            is_over = before == theirs and difference == (expected or {})
            if is_over or time.monotonic() > deadline:
                return difference
            time.sleep(0.005)

    def require(self, step: Sequence[MethodCall], expected: Difference | None = None) -> None:
        difference = self.run(step, expected)
        lines = [f"{key}: RabbitMQ {a}, quorumq {b}" for key, (a, b) in difference.items()]
        assert difference == (expected or {}), "\n".join([*map(repr, self.steps), *lines])


@contextmanager
def broker_pair(reference: str, nodes: Sequence[str]) -> Iterator[BrokerPair]:
    """`nodes` has the addresses for the two connections to quorumq."""
    with (
        closing(AmqpProbe([reference, reference])) as theirs,
        closing(AmqpProbe(nodes)) as ours,
    ):
        yield BrokerPair(theirs, ours)
