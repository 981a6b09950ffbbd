"""Runs stomp.py, stompjs and two Django libraries with default settings against three nodes."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import subprocess
import sys

import pika
import pytest
import stomp
import websocket
from stomp.exception import ConnectFailedException

from node.local_cluster import LocalCluster
from tests.activemq.stomp.peer import Peer, peers
from tests.activemq.stomp.scenarios import SCENARIOS, work_queue
from tests.activemq.stomp.stompjs import SCENARIO_COUNT, passed_scenarios
from tests.operations.programs import CACHE


@pytest.fixture
def connect(cluster):
    with peers([node.stomp_endpoint for node in cluster.nodes.values()]) as connect:
        yield connect


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_stomp_py(scenario, connect, name) -> None:
    scenario(connect, name)


def test_stomp_py_over_websocket(cluster, name) -> None:
    urls = [node.stomp_websocket_url for node in cluster.nodes.values()]
    with peers([url.removeprefix("ws://") for url in urls]) as connect:
        work_queue(lambda: connect(stomp.WSConnection), name)


@pytest.mark.parametrize("url", ["stomp_url", "stomp_websocket_url"])
def test_stompjs(cluster, url) -> None:
    assert passed_scenarios(getattr(node, url) for node in cluster.nodes.values()) == SCENARIO_COUNT


@pytest.mark.parametrize("library", ["django_stomp", "django_outbox_pattern"])
def test_django(cluster, connect, name, tmp_path, library) -> None:
    creator = connect()
    creator.subscribe(f"/queue/{name}.existing")
    creator.close()
    arguments = (library, cluster.nodes[1].stomp_endpoint, name, tmp_path / "database")
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.activemq.stomp.django_application", *arguments],
        env=os.environ | {"PYTHONPATH": str(CACHE / "django")},
        timeout=120,
    )
    received = json.loads(output)
    assert received == {kind: [0, 1, 2] for kind in ("existing queue", "topic", *received)}


def test_messages_cross_to_and_from_amqp(cluster, connect, name) -> None:
    peer = connect()
    peer.subscribe(f"/queue/{name}.replies")
    headers = {"reply-to": f"/queue/{name}.replies", "correlation-id": "7", "color": "red"}
    peer.send(f"/queue/{name}", "ping", headers=headers)
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[2].amqp_url)) as amqp:
        channel = amqp.channel()
        _, request, body = next(channel.consume(name, auto_ack=True, inactivity_timeout=30))
        assert (body, request.headers["color"]) == (b"ping", "red")
        reply = pika.BasicProperties(correlation_id=request.correlation_id, headers={"n": 5})
        channel.basic_publish("", request.reply_to, b"po\0ng", reply)
    (got,) = peer.take()
    assert (got.body, got.headers["correlation-id"], got.headers["n"]) == ("po\0ng", "7", "5")


def test_exchanges_connect_stomp_and_amqp(cluster, connect, name) -> None:
    peer = connect()
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[2].amqp_url)) as amqp:
        channel = amqp.channel()
        channel.exchange_declare(name, "headers")
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, name, arguments={"color": "red"})
        for color in ("blue", "red"):
            peer.send(f"/exchange/{name}/key", color, color=color)
        peer.send(f"/amq/queue/{queue}", "direct")
        deliveries = channel.consume(queue, auto_ack=True, inactivity_timeout=30)
        method, _, body = next(deliveries)
        assert (method.exchange, method.routing_key, body) == (name, "key", b"red")
        assert next(deliveries)[2] == b"direct"
        peer.subscribe(f"/exchange/{name}")
        channel.basic_publish(name, "back", b"answer")
    (got,) = peer.take()
    assert (got.headers["destination"], got.body) == (f"/exchange/{name}/back", "answer")


async def test_tls_and_logins_apply_to_both_ports(name) -> None:
    def check(cluster: LocalCluster) -> None:
        node, ca_file = cluster.nodes[1], str(cluster.tls.ca_file)
        host, _, port = node.stomp_endpoint.rpartition(":")
        token = cluster.tls.root_token_file.read_text().strip()

        def log_in(passcode: str) -> Peer:
            connection = stomp.Connection([(host, int(port))])
            connection.set_ssl([(host, int(port))], ca_certs=ca_file)
            return Peer(connection, username=":token", passcode=passcode)

        with pytest.raises(ConnectFailedException):
            log_in("wrong")
        peer = log_in(token)
        peer.subscribe(f"/queue/{name}")
        context = ssl.create_default_context(cafile=ca_file)
        socket = websocket.create_connection(node.stomp_websocket_url, sslopt={"context": context})
        socket.send(
            f"CONNECT\nlogin::token\npasscode:{token}\n\n\0SEND\ndestination:{name}\n\nhi\0"
        )
        assert socket.recv().startswith("CONNECTED")
        socket.close()
        assert peer.bodies(1) == ["hi"]
        peer.close()

    async with LocalCluster(1, activemq=True, secure=True) as cluster:
        await asyncio.to_thread(check, cluster)
