"""Holds stomp.py scenarios that must pass on this broker and on ActiveMQ alike.

A scenario takes the function that connects and a unique name. It shows that a message does not
arrive by a later one that does.
"""

from __future__ import annotations

import time

import pytest
import stomp

from tests.activemq.stomp.peer import Rejected


def work_queue(connect, name) -> None:
    queue, sender, workers = f"/queue/{name}", connect(), [connect(), connect()]
    for worker in workers:
        worker.subscribe(queue, "client-individual", headers={"activemq.prefetchSize": 1})
    sender.send(queue, "1", "2", "3")
    (done,), (dropped,) = (worker.take() for worker in workers)
    assert {done.body, dropped.body} == {"1", "2"}
    workers[0].settle("ack", done)
    (third,) = workers[0].take()
    workers[1].close()
    workers[0].settle("ack", third)
    (again,) = workers[0].take()
    assert (third.body, again.body, again.headers["redelivered"]) == ("3", dropped.body, "true")


def acknowledgement_modes(connect, name) -> None:
    for kind in (stomp.Connection10, stomp.Connection11, stomp.Connection12):
        for mode, left in (("client", ["3"]), ("client-individual", ["1", "3"])):
            queue, first, second = f"/queue/{name}.{kind.__name__}.{mode}", connect(kind), connect()
            first.send(queue, "1", "2", "3")
            first.subscribe(queue, mode)
            first.settle("ack", first.take(3)[1])
            first.close()
            second.subscribe(queue)
            assert second.bodies(len(left)) == left


def publish_and_subscribe(connect, name) -> None:
    sender, exact, wildcard = connect(), connect(), connect()
    sender.send(f"/topic/{name}.a", "early")
    exact.subscribe(f"/topic/{name}.a")
    wildcard.subscribe(f"/topic/{name}.>")
    sender.send(f"/topic/{name}.b.c", "b")
    sender.send(f"/topic/{name}.a", "a")
    assert exact.bodies(1) == ["a"]
    seen = {one.body: one.headers["destination"] for one in wildcard.take(2)}
    assert seen == {"a": f"/topic/{name}.a", "b": f"/topic/{name}.b.c"}


def durable_subscriber(connect, name) -> None:
    topic, durable = f"/topic/{name}", {"activemq.subscriptionName": "news"}
    first = connect(headers={"client-id": name})
    first.subscribe(topic, headers=dict(durable))
    first.close()
    connect().send(topic, "missed")
    second = connect(headers={"client-id": name})
    second.subscribe(topic, headers=dict(durable))
    assert second.bodies(1) == ["missed"]
    with pytest.raises(Rejected):
        second.call("unsubscribe", "1", headers=dict(durable))
    second.call("unsubscribe", "1")
    second.call("unsubscribe", "1", headers=dict(durable))


def virtual_topic_and_composite(connect, name) -> None:
    sender, reader = connect(), connect()
    reader.subscribe(f"/queue/Consumer.A.VirtualTopic.{name}")
    sender.send(f"/topic/VirtualTopic.{name},/queue/{name}", "both")
    assert reader.bodies(1) == ["both"]
    reader.subscribe(f"/queue/{name}", id="2")
    assert reader.bodies(1) == ["both"]


def selectors(connect, name) -> None:
    queue, sender, large, rest = f"/queue/{name}", connect(), connect(), connect()
    large.subscribe(queue, selector="size > 9 AND color LIKE 'r_d'")
    for size, color in ((5, "red"), (10, "red"), (20, "blue"), (100, "red")):
        sender.send(queue, f"{color} {size}", size=size, color=color)
    assert large.bodies(2) == ["red 10", "red 100"]
    rest.subscribe(queue)
    assert rest.bodies(2) == ["red 5", "blue 20"]
    with pytest.raises(Rejected):
        rest.subscribe(queue, id="2", selector="size >")


def request_and_reply(connect, name) -> None:
    asker, server = connect(), connect()
    server.subscribe(f"/queue/{name}")
    asker.subscribe("/temp-queue/replies")
    headers = {"reply-to": "/temp-queue/replies", "correlation-id": "7"}
    asker.send(f"/queue/{name}", "ping", headers=headers)
    (request,) = server.take()
    assert request.headers["reply-to"].startswith("/remote-temp-queue/ID:")
    server.send(request.headers["reply-to"], "pong", headers={"correlation-id": "7"})
    (reply,) = asker.take()
    shown = reply.body, reply.headers["destination"], reply.headers["correlation-id"]
    assert shown == ("pong", "/temp-queue/replies", "7")


def transactions(connect, name) -> None:
    source, target, worker, reader = f"/queue/{name}.in", f"/queue/{name}.out", connect(), connect()
    reader.subscribe(target)
    worker.send(source, "job")
    worker.subscribe(source, "client-individual")
    (job,) = worker.take()
    for end in ("abort", "commit"):
        transaction = worker.call("begin")
        worker.settle("ack", job, transaction=transaction)
        worker.send(target, end, transaction=transaction)
        reader.send(target, "before")
        assert reader.bodies(1) == ["before"]
        worker.call(end, transaction)
    assert reader.bodies(1) == ["commit"]
    worker.close()
    reader.send(source, "next")
    reader.subscribe(source, id="2")
    assert reader.bodies(1) == ["next"]


def dead_letters(connect, name) -> None:
    worker = connect(stomp.Connection12)
    worker.send(f"/queue/{name}", "poison", test=name)
    worker.subscribe(f"/queue/{name}", "client")
    worker.settle("nack", worker.take()[0])
    worker.subscribe("/queue/ActiveMQ.DLQ", id="2", selector=f"test = '{name}'")
    (dead,) = worker.take()
    assert (dead.body, dead.headers["original-destination"]) == ("poison", f"/queue/{name}")


def rejected_messages_that_are_not_persistent(connect, name) -> None:
    """ActiveMQ drops them and quorumq keeps them, but no STOMP client can tell."""
    queue, worker = f"/queue/{name}", connect(stomp.Connection12)
    worker.call("send", queue, "plain", test=name)
    worker.send(queue, "persistent", "next", test=name)
    worker.subscribe(queue, "client-individual")
    frames = {frame.body: frame for frame in worker.take(3)}
    worker.settle("nack", frames["plain"])
    worker.settle("nack", frames["persistent"])
    worker.subscribe("/queue/ActiveMQ.DLQ", id="2", selector=f"test = '{name}'")
    assert worker.bodies(1) == ["persistent"]
    worker.close()
    reader = connect()
    reader.subscribe(queue, browser="true")
    seen, end = reader.take(2)
    assert (seen.body, end.headers["browser"]) == ("next", "end")
    reader.send(queue, "last")
    reader.subscribe(queue, id="2")
    assert reader.bodies(2) == ["next", "last"]


def a_durable_subscriber_rejects_a_message_that_is_not_persistent(connect, name) -> None:
    topic, durable = f"/topic/{name}", {"activemq.subscriptionName": "news"}
    first = connect(stomp.Connection12, headers={"client-id": name})
    first.subscribe(topic, "client-individual", headers=dict(durable))
    first.call("send", topic, "poison")
    first.settle("nack", first.take()[0])
    first.close()
    connect().send(topic, "next")
    second = connect(headers={"client-id": name})
    second.subscribe(topic, headers=dict(durable))
    assert second.bodies(1) == ["next"]
    second.call("unsubscribe", "1")
    second.call("unsubscribe", "1", headers=dict(durable))


def browser(connect, name) -> None:
    queue, peer = f"/queue/{name}", connect()
    peer.send(queue, "1", "2")
    peer.subscribe(queue, browser="true")
    *seen, end = peer.take(3)
    assert ([one.body for one in seen], end.headers["browser"]) == (["1", "2"], "end")
    peer.subscribe(queue, id="2")
    assert peer.bodies(2) == ["1", "2"]


def priorities_expiry_and_delays(connect, name) -> None:
    queue, peer = f"/queue/{name}.prioritized", connect()
    peer.send(queue, "expired", expires=int(time.time() * 1000) - 1_000, priority=9)
    for priority in (1, 4, 9):
        peer.send(queue, str(priority), priority=priority)
    peer.subscribe(queue)
    assert peer.bodies(3) == ["9", "4", "1"]
    peer.send(queue, "delayed", AMQ_SCHEDULED_DELAY=1_500)
    peer.send(queue, "prompt")
    assert peer.bodies(2) == ["prompt", "delayed"]


def exclusive_consumer(connect, name) -> None:
    queue, first, second = f"/queue/{name}", connect(), connect()
    for peer in (first, second):
        peer.subscribe(queue, headers={"activemq.exclusive": "true"})
    second.send(queue, "1", "2", "3")
    assert first.bodies(3) == ["1", "2", "3"]
    first.close()
    second.send(queue, "4")
    assert second.bodies(1) == ["4"]


def headers_and_bodies(connect, name) -> None:
    queue, peer = f"/queue/{name}", connect(stomp.Connection12)
    sent = {"type": "t", "note": "a:b\\c\nd é", "reply-to": "elsewhere", "timestamp": "5"}
    peer.subscribe(queue)
    peer.send(queue, "a\0b", headers={**sent, "redelivered": "true"})
    peer.connection.auto_content_length = False
    peer.call("send", queue, "text")
    binary, text = peer.take(2)
    usual = {"destination": queue, "subscription": "1", "expires": "0", "priority": "4"}
    del binary.headers["message-id"], text.headers["message-id"], text.headers["timestamp"]
    assert binary.headers == {**usual, **sent, "persistent": "true", "content-length": "3"}
    assert (binary.body, text.body, text.headers) == ("a\0b", "text", usual)


def mistakes_keep_the_connection(connect, name) -> None:
    peer = connect()
    for method, arguments, error in (
        ("commit", ["t"], "Invalid transaction id: t"),
        ("unsubscribe", ["9"], "No subscription matched."),
        ("ack", ["ID:a-1:1:1:1:1", "9"], "Unexpected ACK received"),
    ):
        with pytest.raises(Rejected, match=error):
            peer.call(method, *arguments)
    peer.subscribe(f"/queue/{name}")
    peer.send(name, "still open")
    assert peer.bodies(1) == ["still open"]


SCENARIOS = (
    work_queue,
    acknowledgement_modes,
    publish_and_subscribe,
    durable_subscriber,
    virtual_topic_and_composite,
    selectors,
    request_and_reply,
    transactions,
    dead_letters,
    rejected_messages_that_are_not_persistent,
    a_durable_subscriber_rejects_a_message_that_is_not_persistent,
    browser,
    priorities_expiry_and_delays,
    exclusive_consumer,
    headers_and_bodies,
    mistakes_keep_the_connection,
)
