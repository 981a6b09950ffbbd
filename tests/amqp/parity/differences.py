"""Lists the accepted differences from RabbitMQ. docs/amqp.md must state each of them."""

from __future__ import annotations

from typing import NamedTuple

from tests.amqp.parity.comparison import Difference
from tests.amqp.parity.probe import MethodCall, call
from tests.amqp.parity.scenarios import consume, declare, publish


class KnownDifference(NamedTuple):
    """Both brokers agree until the last step. `observed` has RabbitMQ's value, then quorumq's."""

    steps: list[MethodCall]
    observed: Difference


def _delivery(tag: int, body: str) -> dict[str, object]:
    fields = {"consumer_tag": "c2", "delivery_tag": tag, "redelivered": False, "exchange": ""}
    return {**fields, "routing_key": "@q0", "properties": {}, "body": body}


# Each key is a quotation from the manual.
DIFFERENCES = {
    "`basic.qos` also applies to the channel's running consumers": KnownDifference(
        [
            declare(),
            call(2, "Basic.Qos", prefetch_count=1),
            consume(2),
            publish("first"),
            publish("second"),
            call(2, "Basic.Qos", prefetch_count=2),
        ],
        {
            "2 Basic.Deliver": (None, [_delivery(2, "second")]),
            "queues": ({"@q0": (1, 1)}, {"@q0": (0, 1)}),
        },
    ),
}
