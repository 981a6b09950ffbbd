"""Uses pika with publishers and consumers on different nodes."""

from __future__ import annotations

import os
import struct
import time

import pika
import pytest
from pika.exceptions import ChannelClosedByBroker, NackError, UnroutableError

from tests.amqp.inbox import PikaInbox
from tests.kafka.waiting import until

KEYS = ["a.x", "b.x", "a"]
ROUTES = {
    "fanout": {"one": KEYS, "two": KEYS},
    "direct": {"a": ["a"], "b.x": ["b.x"]},
    "topic": {"a.#": ["a.x", "a"], "*.x": ["a.x", "b.x"]},
}


def test_a_worker_takes_over_what_another_abandons(channels, name) -> None:
    sender, failing, working = channels
    sender.queue_declare(name, durable=True)
    for worker in (failing, working):
        worker.basic_qos(prefetch_count=1)
    first, second = (PikaInbox(worker, name, auto_ack=False) for worker in (failing, working))
    for body in "abc":
        sender.basic_publish("", name, body, pika.BasicProperties(delivery_mode=2))
    abandoned, done = first.next().body, []
    while len(done) < 3:
        if len(done) == 2:
            failing.close()
        method, _, body = second.next()
        assert method.redelivered == (body == abandoned)
        done.append(body)
        working.basic_ack(method.delivery_tag)
    working.close()
    assert sorted(done) == [b"a", b"b", b"c"]
    assert sender.basic_get(name) == (None, None, None)


@pytest.mark.parametrize("exclusive", [True, False])
@pytest.mark.parametrize("kind", ROUTES)
def test_an_exchange_routes_to_queues_on_other_nodes(channels, name, kind, exclusive) -> None:
    sender, *receivers = channels
    sender.exchange_declare(name, kind)
    inboxes = []
    for receiver, pattern in zip(receivers, ROUTES[kind], strict=True):
        queue = receiver.queue_declare("", durable=not exclusive, exclusive=exclusive).method.queue
        for key in (pattern, "end"):
            receiver.queue_bind(queue, name, key)
        inboxes.append(PikaInbox(receiver, queue))
    for key in (*KEYS, "end"):
        sender.basic_publish(name, key, key)
    for inbox, keys in zip(inboxes, ROUTES[kind].values(), strict=True):
        methods = [inbox.next().method for _ in range(len(keys) + 1)]
        assert [(m.exchange, m.routing_key) for m in methods] == [(name, k) for k in (*keys, "end")]


@pytest.mark.parametrize("direct", [False, True])
def test_a_reply_reaches_the_caller(channels, name, direct) -> None:
    caller, server, _ = channels
    server.queue_declare(name, durable=True)
    requests = PikaInbox(server, name)
    reply_to = "amq.rabbitmq.reply-to"
    if not direct:
        reply_to = caller.queue_declare("", exclusive=True).method.queue
    replies = PikaInbox(caller, reply_to)
    for number in "123":
        asked = pika.BasicProperties(reply_to=reply_to, correlation_id=number)
        caller.basic_publish("", name, number, asked)
        _, seen, body = requests.next()
        answered = pika.BasicProperties(correlation_id=seen.correlation_id)
        server.basic_publish("", seen.reply_to, body * 2, answered)
        reply = replies.next()
        assert (reply.properties.correlation_id, reply.body.decode()) == (number, number * 2)


def test_confirms_report_stored_refused_and_unroutable_messages(channels, name) -> None:
    sender, receiver, _ = channels
    limit = {"x-max-length": 2, "x-overflow": "reject-publish"}
    sender.queue_declare(name, durable=True, arguments=limit)
    sender.confirm_delivery()
    for body in "ab":
        sender.basic_publish("", name, body, mandatory=True)
    with pytest.raises(NackError):
        sender.basic_publish("", name, "c")
    with pytest.raises(UnroutableError):
        sender.basic_publish("", f"{name}-missing", "d", mandatory=True)
    assert [receiver.basic_get(name, auto_ack=True)[2] for _ in range(3)] == [b"a", b"b", None]


def test_a_rejected_message_returns_through_a_retry_queue(channels, name) -> None:
    sender, worker, _ = channels
    waiting = f"{name}-waiting"
    for queue, target, more in ((name, waiting, {}), (waiting, name, {"x-message-ttl": 100})):
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, **more}
        sender.queue_declare(queue, durable=True, arguments=arguments)
    inbox = PikaInbox(worker, name, auto_ack=False)
    sender.basic_publish("", name, "job")
    for _ in range(2):
        worker.basic_reject(inbox.next().method.delivery_tag, requeue=False)
    deaths = inbox.next().properties.headers["x-death"]
    assert [(death["queue"], death["reason"], death["count"]) for death in deaths] == [
        (waiting, "expired", 2),
        (name, "rejected", 2),
    ]


def test_heartbeats_keep_an_idle_connection_open(urls, name) -> None:
    parameters = pika.URLParameters(urls[0])
    parameters.heartbeat = 2
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.queue_declare(name, exclusive=True)
        idle_until = time.monotonic() + 5  # A node gives up after two silent intervals.
        until(lambda: connection.sleep(0.5) or time.monotonic() > idle_until)
        assert channel.queue_declare(name, passive=True).method.queue == name


def _sized(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def _unusual_properties() -> bytes:
    """Returns properties that any decoding and encoding would change."""
    values = [b"t\x01", b"b\xff", b"B\xff", b"s\0\1", b"u\0\1", b"I\0\0\0\1", b"i\0\0\0\1", b"V"]
    values += [b"l" + struct.pack(">q", 1), b"f" + struct.pack(">f", 0.1), b"D\2\0\0\0\x96"]
    values += [b"d" + struct.pack(">d", 0.1), b"T" + struct.pack(">Q", 5), b"x" + _sized(b"\0")]
    values += [b"S" + _sized(b"\xff\xfe"), b"A" + _sized(b"t\0V"), b"F" + _sized(b"\1bV\1aV")]
    table = b"".join(bytes([1, ord("z") - index]) + value for index, value in enumerate(values))
    table += b"\x09quorumq-aS" + _sized(b"reserved") + b"\0V"
    texts = b"\x04text\x00" + _sized(table) + b"\x02\xc8\x02\xc3\xbc\x01r\x06600000\x02id"
    return b"\xff\xf8" + texts + struct.pack(">Q", 1_700_000_000) + b"\x01t\x05guest\x03app"


@pytest.mark.parametrize("exclusive", [True, False])
def test_properties_and_body_come_back_byte_for_byte(channels, name, exclusive, monkeypatch):
    sender, receiver, _ = channels
    sent, body, received = _unusual_properties(), os.urandom(3_000_000), []
    monkeypatch.setattr(pika.BasicProperties, "encode", lambda _: [sent])
    monkeypatch.setattr(
        pika.BasicProperties, "decode", lambda _, data, offset=0: received.append(data[offset:])
    )
    receiver.queue_declare(name, durable=True, exclusive=exclusive)
    sender.confirm_delivery()
    for content in (body, b""):
        sender.basic_publish("", name, content)
    assert receiver.basic_get(name, auto_ack=True)[2] == body
    assert PikaInbox(receiver, name).bodies(1) == [b""]
    assert received == [sent, sent]


def test_a_transaction_commits_whole_or_not_at_all(channels, name) -> None:
    sender, jobs, results = channels[0], f"{name}-jobs", f"{name}-results"
    sender.queue_declare(jobs)
    sender.queue_declare(results, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    sender.queue_declare(name)
    sender.confirm_delivery()
    for body in "ab":
        sender.basic_publish("", jobs, body)
    worker = channels[1]
    worker.tx_select()

    def forward() -> None:
        method, _, body = worker.basic_get(jobs)
        for queue in (name, results):
            worker.basic_publish("", queue, body)
        worker.basic_ack(method.delivery_tag)
        worker.tx_commit()

    forward()
    with pytest.raises(ChannelClosedByBroker, match="tx aborted: "):
        forward()

    def counts() -> list[int]:
        declared = (sender.queue_declare(one, passive=True) for one in (jobs, results, name))
        return [one.method.message_count for one in declared]

    until(lambda: counts() == [1, 1, 1])
