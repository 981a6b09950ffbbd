"""Lists fixed sequences for the cases that random ones do not reach."""

from __future__ import annotations

from tests.amqp.parity.probe import CLOSE, MethodCall, call


def declare(queue: str = "@q0", **arguments: object) -> MethodCall:
    """Declares a durable queue. `max_length=1` stands for the argument `x-max-length`."""
    table = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    return call(1, "Queue.Declare", queue=queue, durable=True, arguments=table)


def publish(body: str = "m", queue: str = "@q0", **properties: object) -> MethodCall:
    return call(1, "Basic.Publish", routing_key=queue, body=body, properties=properties)


def consume(channel: int, queue: str = "@q0", **fields: object) -> MethodCall:
    return call(channel, "Basic.Consume", queue=queue, consumer_tag=f"c{channel}", **fields)


def get(queue: str = "@q0") -> MethodCall:
    return call(1, "Basic.Get", queue=queue)


def reject(tag: int, *, requeue: bool = False) -> MethodCall:
    return call(1, "Basic.Reject", delivery_tag=tag, requeue=requeue)


def declare_exclusive(**arguments: object) -> MethodCall:
    return call(1, "Queue.Declare", **declare("@own", **arguments).fields, exclusive=True)


def dead_letters_to(queue: str) -> dict[str, str]:
    return {"dead_letter_exchange": "", "dead_letter_routing_key": queue}


_DEAD = dead_letters_to("@dead0")
_FANOUT = call(1, "Exchange.Declare", exchange="@x0", exchange_type="fanout")

SCENARIOS: dict[str, list[MethodCall]] = {
    "the priorities of a quorum queue": [
        declare(queue_type="quorum"),
        *(publish(str(priority), priority=priority) for priority in (0, 4, 5, 9, 2, 7, 6, 1, 8)),
        consume(1),
    ],
    "the default delivery limit of a quorum queue": [
        declare("@dead0"),
        declare(queue_type="quorum", **dead_letters_to("@dead0")),
        publish(),
        consume(1),
        *(reject(tag, requeue=True) for tag in range(1, 22)),
    ],
    "the default delivery limit without a dead-letter exchange": [
        declare(queue_type="quorum"),
        publish(),
        consume(1),
        *(reject(tag, requeue=True) for tag in range(1, 22)),
    ],
    "a stream's arguments on another queue": [
        declare(max_age="1h"),
        declare(),
        declare(max_age="1h"),
        call(1, "Basic.Consume", queue="@q0", arguments={"x-stream-offset": "first"}),
    ],
    "reserved names": [
        declare(),
        call(1, "Queue.Declare", queue="amq.mine"),
        call(1, "Exchange.Declare", exchange="amq.mine"),
        call(1, "Exchange.Declare", exchange="amq.topic", exchange_type="topic", durable=True),
        call(1, "Exchange.Declare", exchange="amq.topic", exchange_type="direct", durable=True),
        call(1, "Exchange.Declare", exchange="amq.match", passive=True),
        call(1, "Exchange.Declare", exchange=""),
        call(1, "Exchange.Declare", exchange="", passive=True),
        call(1, "Exchange.Delete", exchange=""),
        call(1, "Exchange.Delete", exchange="amq.direct"),
        call(1, "Queue.Bind", queue="@q0", exchange=""),
        call(1, "Queue.Unbind", queue="@q0", exchange=""),
        call(1, "Exchange.Bind", source="amq.direct", destination=""),
    ],
    "missing objects": [
        call(1, "Queue.Delete", queue="@q0"),
        call(1, "Queue.Purge", queue="@q0"),
        call(1, "Exchange.Delete", exchange="@x0"),
        call(1, "Exchange.Declare", exchange="@x0", passive=True),
        call(1, "Queue.Bind", queue="@q0", exchange="amq.direct"),
        call(1, "Queue.Unbind", queue="@q0", exchange="@x0"),
        call(1, "Exchange.Unbind", source="@x0", destination="@x1"),
        call(1, "Basic.Publish", exchange="@x0"),
        get(),
        consume(1),
    ],
    "the last declared queue": [
        get(""),
        call(1, "Exchange.Declare", exchange="@x0"),
        declare(),
        call(1, "Queue.Bind", exchange="@x0"),
        call(1, "Basic.Publish", exchange="@x0", routing_key="@q0", mandatory=True),
        get(""),
        call(1, "Queue.Purge"),
        call(1, "Queue.Delete"),
    ],
    "invalid arguments": [
        declare(message_ttl=-1),
        declare(message_ttl="1"),
        declare(expires=0),
        declare(max_length=-1),
        declare(max_priority=256),
        declare(overflow="other"),
        declare(dead_letter_routing_key="a"),
        declare(dead_letter_exchange=1),
        declare(queue_type="other"),
        declare(single_active_consumer="yes"),
        call(1, "Exchange.Declare", exchange="@x0", exchange_type="other"),
        call(1, "Exchange.Declare", exchange="@x0", arguments={"alternate-exchange": 1}),
        declare(unknown=1),
        declare(unknown=2),
        call(1, "Queue.Bind", queue="@q0", exchange="amq.match", arguments={"x-match": "some"}),
    ],
    "invalid messages": [
        declare(),
        publish(expiration="soon"),
        publish(expiration="-1"),
        publish(user_id="other"),
        publish(user_id="guest"),
        publish(headers={"CC": "@q0"}),
        call(1, "Basic.Publish", routing_key="@q0", immediate=True),
    ],
    "invalid methods": [
        declare(),
        call(1, "Basic.Qos", prefetch_size=1),
        call(1, "Basic.Recover", requeue=False),
        call(1, "Channel.Flow", active=True),
        call(1, "Channel.Flow", active=False),
        call(1, "Channel.Open"),
        consume(1),
        consume(1),
        call(1, "Basic.Ack", delivery_tag=0, multiple=True),
        call(1, "Basic.Ack", delivery_tag=0),
    ],
    "no wait": [
        call(1, "Exchange.Declare", exchange="@x0", exchange_type="fanout", nowait=True),
        call(1, "Queue.Declare", queue="@q0", durable=True, nowait=True),
        call(1, "Queue.Bind", queue="@q0", exchange="@x0", nowait=True),
        call(1, "Confirm.Select", nowait=True),
        consume(1, nowait=True),
        call(1, "Basic.Publish", exchange="@x0"),
        call(1, "Basic.Cancel", consumer_tag="c1", nowait=True),
        call(1, "Queue.Delete", queue="@q0", nowait=True),
    ],
    "CC and BCC": [
        *(declare(queue) for queue in ("@q0", "@q1", "@q2")),
        publish(headers={"CC": ["@q1", "@q0"], "BCC": ["@q2"]}),
        *(get(queue) for queue in ("@q0", "@q1", "@q2")),
    ],
    "dead letters follow CC and BCC": [
        declare(**{"x-dead-letter-exchange": "amq.direct"}),
        *(declare(queue) for queue in ("@dead0", "@dead1")),
        call(1, "Queue.Bind", queue="@dead0", exchange="amq.direct", routing_key="shown"),
        call(1, "Queue.Bind", queue="@dead1", exchange="amq.direct", routing_key="blind"),
        publish(headers={"CC": ["shown"], "BCC": ["blind"]}),
        *(get(), consume(1, "@dead0"), reject(1), get("@dead1")),
    ],
    "a dead-letter routing key replaces CC": [
        *(declare("@dead0"), declare(**dead_letters_to("@dead0"))),
        *(publish(headers={"CC": ["@q0"]}), get(), consume(1, "@dead0"), reject(1)),
    ],
    "types of header values": [
        declare(),
        call(1, "Queue.Bind", queue="@q0", exchange="amq.match", arguments={"k": None, "n": 1.0}),
        *(
            call(1, "Basic.Publish", exchange="amq.match", properties={"headers": headers})
            for headers in ({"k": 0, "n": 1}, {"k": 0, "n": 1.0}, {"n": 1.0}, {"k": 0, "n": True})
        ),
    ],
    "expiry": [
        declare("@dead0"),
        consume(3, "@dead0"),
        declare(message_ttl=0, **_DEAD),
        publish("without a consumer"),
        consume(2),
        publish("with a consumer"),
        declare("@q1", **_DEAD),
        publish("of its own", "@q1", expiration="0"),
    ],
    "repeated deaths": [
        declare(**dead_letters_to("@q1")),
        declare("@q1", **dead_letters_to("@q0")),
        publish(headers={"k": 1}),
        *(each for tag in (1, 2, 3, 4) for each in (get(f"@q{(tag - 1) % 2}"), reject(tag))),
        get(),
    ],
    "a dead-letter cycle": [
        declare(max_length=1, dead_letter_exchange=""),
        publish("first"),
        publish("second"),
        get(),
    ],
    "a missing dead-letter exchange": [
        declare(dead_letter_exchange="@x0"),
        publish(),
        get(),
        reject(1),
        get(),
    ],
    "a length of zero": [
        declare("@dead0"),
        declare(max_length=0, **_DEAD),
        publish("without a consumer"),
        consume(2),
        publish("with a consumer"),
    ],
    "delivery limit": [
        declare("@dead0"),
        declare(queue_type="quorum", delivery_limit=2, **_DEAD),
        publish(),
        consume(1),
        *(reject(tag, requeue=True) for tag in (1, 2, 3)),
        get("@dead0"),
    ],
    "single active consumer": [
        declare(single_active_consumer=True),
        consume(2),
        consume(3),
        publish("first"),
        publish("second"),
        call(2, "Channel.Close", **CLOSE),
        publish("third"),
    ],
    "exclusive consumer": [
        declare(),
        consume(1, exclusive=True),
        consume(3),
        call(1, "Basic.Cancel", consumer_tag="c1"),
        consume(3),
    ],
    "exclusive consumer of a single active consumer's queue": [
        declare(single_active_consumer=True),
        consume(1, exclusive=True),
    ],
    "another connection's exclusive queue": [
        declare_exclusive(),
        call(1, "Queue.Bind", queue="@own", exchange="amq.direct"),
        call(2, "Queue.Declare", queue="@own", durable=True),
        call(3, "Queue.Declare", queue="@own", passive=True),
        call(3, "Queue.Declare", queue="@own", durable=True, exclusive=True),
        call(3, "Queue.Bind", queue="@own", exchange="amq.topic"),
        call(3, "Queue.Unbind", queue="@own", exchange="amq.direct"),
        call(3, "Queue.Unbind", queue="@own", exchange="amq.topic"),
        *(call(3, name, queue="@own") for name in ("Queue.Purge", "Queue.Delete", "Basic.Get")),
        consume(3, "@own"),
        call(1, "Connection.Close", **CLOSE),
    ],
    "dead letters of an exclusive queue": [
        declare("@dead0"),
        consume(3, "@dead0"),
        declare_exclusive(max_length=1, **_DEAD),
        publish("dropped", "@own"),
        publish("rejected", "@own", expiration="600000"),
        get("@own"),
        reject(1),
        publish("expired", "@own", expiration="0"),
    ],
    "acknowledgements in a transaction": [
        declare(),
        publish(),
        call(1, "Tx.Select"),
        get(),
        call(1, "Basic.Ack", delivery_tag=1),
        call(1, "Tx.Rollback"),
        call(1, "Basic.Ack", delivery_tag=1),
        call(1, "Channel.Close", **CLOSE),
        get(),
    ],
    "consumer priority": [
        declare(),
        consume(2),
        call(3, "Basic.Qos", prefetch_count=2),
        consume(3, arguments={"x-priority": 5}),
        *(publish(f"m{number}") for number in range(3)),
    ],
    "prefetch of a channel": [
        declare(),
        declare("@q1"),
        call(2, "Basic.Qos", prefetch_count=2, global_=True),
        consume(2),
        call(2, "Basic.Consume", queue="@q1", consumer_tag="other"),
        publish("first"),
        publish("second", "@q1"),
        publish("third"),
        call(2, "Basic.Ack", delivery_tag=2),
    ],
    "a queue declared again": [
        declare(),
        _FANOUT,
        call(1, "Queue.Bind", queue="@q0", exchange="@x0"),
        publish("old"),
        get(),
        call(3, "Queue.Delete", queue="@q0"),
        declare(),
        call(1, "Basic.Publish", exchange="@x0", mandatory=True),
        publish("new"),
        reject(1, requeue=True),
        get(),
    ],
    "direct reply-to": [
        publish(reply_to="amq.rabbitmq.reply-to"),
        consume(1, "amq.rabbitmq.reply-to"),
        consume(1, "amq.rabbitmq.reply-to", no_ack=True),
        call(1, "Basic.Consume", queue="amq.rabbitmq.reply-to", consumer_tag="b", no_ack=True),
        call(1, "Queue.Declare", queue="amq.rabbitmq.reply-to"),
    ],
}
