"""Lists the accepted differences from RabbitMQ that a short sequence of methods can show."""

from __future__ import annotations

from typing import NamedTuple

from tests.amqp.parity.comparison import Difference
from tests.amqp.parity.probe import MethodCall, call
from tests.amqp.parity.scenarios import consume, declare, get, publish


class KnownDifference(NamedTuple):
    """Both brokers agree until the last step. `observed` has RabbitMQ's value, then quorumq's."""

    steps: list[MethodCall]
    observed: Difference


def _delivery(tag: int, body: str, **properties: object) -> dict[str, object]:
    fields = {"consumer_tag": "c1", "delivery_tag": tag, "redelivered": False, "exchange": ""}
    return {**fields, "routing_key": "@q0", "properties": properties, "body": body}


def _close(code: int, text: str, class_id: int, method_id: int) -> list[dict[str, object]]:
    return [{"reply_code": code, "reply_text": text, "class_id": class_id, "method_id": method_id}]


_DECLARED = [{"queue": "@q0", "message_count": 0, "consumer_count": 0}]
_REFUSED = _close(406, "PRECONDITION_FAILED", 50, 10)
_ONLY_QUORUMQ_ACCEPTS = {
    "1 Channel.Close": (_REFUSED, None),
    "1 Queue.DeclareOk": (None, _DECLARED),
}
_ONLY_QUORUMQ_CREATES = {**_ONLY_QUORUMQ_ACCEPTS, "queues": ({}, {"@q0": (0, 0)})}
_PREFETCH_1 = call(1, "Basic.Qos", prefetch_count=1)
_FETCHED = {key: value for key, value in _delivery(1, "b").items() if key != "consumer_tag"}
_FETCHED["message_count"] = 0

# Each key is a quotation from docs/protocols/amqp.md.
DIFFERENCES = {
    "A transaction that acknowledges messages is aborted": KnownDifference(
        [
            *(declare(), publish(), call(1, "Tx.Select"), get()),
            call(1, "Basic.Ack", delivery_tag=1),
            publish("output", "@q1"),
            call(1, "Tx.Commit"),
        ],
        {
            "1 Tx.CommitOk": ([{}], None),
            "1 Channel.Close": (None, _close(406, "PRECONDITION_FAILED", 90, 20)),
            "queues": ({"@q0": (0, 0)}, {"@q0": (1, 0)}),
        },
    ),
    "`basic.qos` also applies to the channel's running consumers": KnownDifference(
        [
            *(declare(), _PREFETCH_1, consume(1), publish("first"), publish("second")),
            call(1, "Basic.Qos", prefetch_count=2),
        ],
        {
            "1 Basic.Deliver": (None, [_delivery(2, "second")]),
            "queues": ({"@q0": (1, 1)}, {"@q0": (0, 1)}),
        },
    ),
    "gives no room to a new consumer with the same tag": KnownDifference(
        [
            *(declare(), _PREFETCH_1, consume(1), publish("a"), publish("b"), publish("c")),
            call(1, "Basic.Cancel", consumer_tag="c1"),
            consume(1),
            call(1, "Basic.Ack", delivery_tag=1),
        ],
        {
            "1 Basic.Deliver": ([_delivery(3, "c")], None),
            "queues": ({"@q0": (0, 1)}, {"@q0": (1, 1)}),
        },
    ),
    "`basic.get` finds nothing while the queue has an exclusive consumer": KnownDifference(
        [
            *(declare(), _PREFETCH_1, consume(1, exclusive=True), publish("a"), publish("b")),
            call(3, "Basic.Get", queue="@q0", no_ack=True),
        ],
        {
            "3 Basic.GetEmpty": (None, [{"cluster_id": ""}]),
            "3 Basic.GetOk": ([_FETCHED], None),
            "queues": ({"@q0": (0, 1)}, {"@q0": (1, 1)}),
        },
    ),
    "`if_empty` also counts the messages that other connections hold": KnownDifference(
        [declare(), publish(), get(), call(3, "Queue.Delete", queue="@q0", if_empty=True)],
        {
            "3 Channel.Close": (None, _close(406, "PRECONDITION_FAILED", 50, 40)),
            "3 Queue.DeleteOk": ([{"message_count": 0}], None),
            "queues": ({}, {"@q0": (0, 0)}),
        },
    ),
    "`basic.get` never adds to the consumer count": KnownDifference(
        [declare(queue_type="quorum"), publish(), get()],
        {"queues": ({"@q0": (0, 1)}, {"@q0": (0, 0)})},
    ),
    "The type is not compared when a queue is declared again": KnownDifference(
        [declare(queue_type="quorum"), declare(queue_type="classic")], _ONLY_QUORUMQ_ACCEPTS
    ),
    "queues accept the same flags and arguments": KnownDifference(
        [declare(queue_type="classic", delivery_limit=1)], _ONLY_QUORUMQ_CREATES
    ),
    "are neither checked nor compared": KnownDifference(
        [declare(queue_mode="other")], _ONLY_QUORUMQ_CREATES
    ),
    "An argument that has its default value equals an absent one": KnownDifference(
        [declare(), declare(overflow="drop-head")], _ONLY_QUORUMQ_ACCEPTS
    ),
    "finds nothing while it has an active consumer": KnownDifference(
        [
            declare(single_active_consumer=True),
            call(3, "Basic.Qos", prefetch_count=1),
            *(consume(3), publish("a"), publish("b"), get()),
        ],
        {
            "1 Basic.GetEmpty": (None, [{"cluster_id": ""}]),
            "1 Basic.GetOk": ([_FETCHED], None),
            "queues": ({"@q0": (0, 1)}, {"@q0": (1, 1)}),
        },
    ),
    "is full or refuses a message aborts all of it": KnownDifference(
        [
            *(declare(max_length=1, overflow="reject-publish"), call(1, "Tx.Select")),
            *(publish("fits"), publish("refused"), call(1, "Tx.Commit")),
        ],
        {"queues": ({"@q0": (1, 0)}, {"@q0": (0, 0)})},
    ),
    "a message whose queue was deleted before the commit": KnownDifference(
        [
            *(declare(), call(1, "Tx.Select"), publish(), call(3, "Queue.Delete", queue="@q0")),
            call(1, "Tx.Commit"),
        ],
        {
            "1 Channel.Close": (None, _close(406, "PRECONDITION_FAILED", 90, 20)),
            "1 Connection.Close": (_close(506, "RESOURCE_ERROR", 90, 20), None),
        },
    ),
    "`amq.rabbitmq.trace` and `amq.rabbitmq.log` do not exist": KnownDifference(
        [call(1, "Exchange.Declare", exchange="amq.rabbitmq.trace", passive=True)],
        {
            "1 Channel.Close": (None, _close(404, "NOT_FOUND", 40, 10)),
            "1 Exchange.DeclareOk": ([{}], None),
        },
    ),
}
