"""Deployments on which the brokers once differed, reduced to the steps that showed it."""

from tests.amqp.parity.deployments.player import AMQP, AMQP10
from tests.deployments.model import (
    Bind,
    DeclareQueue,
    Disconnect,
    Publish,
    SetPolicy,
    Settle,
    Subscribe,
    Take,
)

_AT_LEAST_ONCE = {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
_TO_Q1 = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q1"}


def _queue(name, queue_type, arguments):
    return DeclareQueue(name, queue_type, AMQP, {"x-queue-type": queue_type, **arguments})


CASES = {
    "ActiveMQ's schedules are ignored": [
        _queue("q0", "classic", {}),
        Publish(AMQP10, "q0", ("m000",), headers={"x-opt-delivery-cron": "0 * * * *"}),
        Publish(AMQP, "q0", ("m001",), headers={"AMQ_SCHEDULED_CRON": "0 * * * *"}),
    ],
    "a full quorum queue redelivers a requeued message": [
        _queue("q0", "quorum", {"x-max-length": 1}),
        Subscribe("c", AMQP, "q0"),
        Publish(AMQP, "q0", ("m000", "m001")),
        Settle("c", "fail"),
    ],
    "a queue without room passes a dead letter to its consumer": [
        _queue("q0", "classic", {"x-message-ttl": 0, **_TO_Q1}),
        _queue("q1", "quorum", {"x-max-length": 0}),
        Subscribe("c", AMQP, "q1"),
        Publish(AMQP, "q0", ("m000",)),
    ],
    "a quorum queue that rejects publishers takes dead letters": [
        _queue("q0", "classic", {"x-message-ttl": 0, **_TO_Q1}),
        _queue("q1", "quorum", {"x-max-length": 1, "x-overflow": "reject-publish"}),
        Publish(AMQP, "q0", ("m000", "m001", "m002")),
    ],
    "a full queue takes its own at-least-once dead letter": [
        _queue("q1", "quorum", {"x-max-length": 1, **_AT_LEAST_ONCE, **_TO_Q1}),
        Publish(AMQP, "q1", ("m000",)),
        Take(AMQP, "q1", ("reject",)),
    ],
    "a repeated death names its own exchange": [
        _queue("q0", "classic", {"x-dead-letter-exchange": "amq.fanout"}),
        Bind("amq.fanout", "queue", "q0"),
        Publish(AMQP, "q0", ("m000",)),
        *[Take(AMQP, "q0", ("reject",))] * 2,
    ],
    "the TTL of a new policy spares waiting messages": [
        _queue("q0", "classic", {}),
        Publish(AMQP, "q0", ("m000",)),
        SetPolicy("policy", "^q", {"message-ttl": 0}),
    ],
    "the next active consumer of an exclusive queue begins with the requeued messages": [
        DeclareQueue("q0", "exclusive", AMQP, {"x-single-active-consumer": True}),
        Subscribe("first", AMQP, "q0"),
        Subscribe("second", AMQP, "q0"),
        Publish(AMQP, "q0", ("m000", "m001")),
        Disconnect("first"),
    ],
}
