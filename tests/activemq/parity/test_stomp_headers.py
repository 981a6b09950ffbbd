"""Sends the STOMP headers and addresses of ActiveMQ and RabbitMQ to both, and to quorumq.

What either original delivers, quorumq must deliver. STOMP_HEADER_SEEDS=100..200 selects the seeds.
"""

from __future__ import annotations

import os
from contextlib import suppress
from random import Random

import pytest
import pytest_asyncio
from stomp.exception import NotConnectedException

from node.local_node import free_ports
from tests.activemq.stomp.peer import Rejected, peers
from tests.amqp.parity.rabbitmq import rabbitmq

pytestmark = pytest.mark.exhaustive

SEEDS = range(*map(int, os.environ.get("STOMP_HEADER_SEEDS", "0..100").split("..")))
LOGIN = {"username": "guest", "passcode": "guest"}
ADDRESSES = ("/queue/@", "/topic/@", "/amq/queue/@", "/exchange/amq.direct/@", "/exchange/@/key")
QUEUE_HEADERS = {
    "x-message-ttl": (600_000, -1),
    "x-expires": (600_000, "soon"),
    "x-max-length": (100, 200),
    "x-max-length-bytes": (1_000_000,),
    "x-max-priority": (5, 300),
    "x-max-age": ("1D",),
    "x-queue-type": ("classic", "quorum", "stream", "lazy"),
    "x-dead-letter-exchange": ("", "missing"),
    "x-dead-letter-routing-key": ("DLQ.@",),
    "x-queue-name": ("@", "@.named"),
    "durable": ("true", "false"),
    "auto-delete": ("true", "false"),
    "exclusive": ("true", "false"),
}
SUBSCRIBE_HEADERS = QUEUE_HEADERS | {
    "prefetch-count": (0, 1, -1, "many"),
    "x-priority": (5, -5, 2**40),
    "activemq.prefetchSize": (1, "many"),
    "activemq.priority": (5, 300),
    "activemq.exclusive": ("true",),
    "activemq.noLocal": ("true",),
    "activemq.retroactive": ("true",),
    "activemq.maximumPendingMessageLimit": (100, "many"),
    "activemq.selector": ("color IS NULL", "color ="),
}
SEND_HEADERS = QUEUE_HEADERS | {
    "JMSPriority": (7, "high"),
    "JMSExpiration": (0, "never"),
    "JMSTimestamp": (1, "now"),
    "JMSDeliveryMode": ("PERSISTENT", "often"),
    "JMSXGroupID": ("group",),
    "expiration": (600_000, "12/27"),
    "reply-to": ("/amq/queue/@.replies", "/exchange/amq.direct/replies", "/temp-queue/replies"),
}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def originals(activemq, tmp_path_factory):
    """The STOMP endpoints of ActiveMQ and RabbitMQ."""
    folder = tmp_path_factory.mktemp("rabbitmq")
    port, *others = free_ports(4)
    endpoint = f"127.0.0.1:{port}"
    (folder / "enabled_plugins").write_text("[rabbitmq_stomp].")
    async with rabbitmq(folder, others, settings=f"stomp.listeners.tcp.1 = {endpoint}\n"):
        yield activemq.stomp_endpoint, endpoint


def play(endpoint: str, seed: int, name: str) -> None:
    """Passes two messages from a sender to a subscriber. Raises Rejected."""
    random = Random(seed)

    def draw(table) -> dict[str, str]:
        headers = random.sample(sorted(table), random.randint(0, 4))
        return {one: str(random.choice(table[one])).replace("@", name) for one in headers}

    address = random.choice(ADDRESSES).replace("@", name)
    durable = random.choice(({}, {}, {"durable": "true", "auto-delete": "false"}))
    with peers([endpoint]) as connect:
        if random.random() < 0.5:
            creator = connect(**LOGIN)
            creator.subscribe(f"/queue/{name}")
            creator.call("unsubscribe", "1")
        subscriber = connect(**LOGIN)
        subscriber.subscribe(address, "client", headers=durable | draw(SUBSCRIBE_HEADERS))
        connect(**LOGIN).send(address, "a", "b", headers=draw(SEND_HEADERS))
        for body in "ab":
            (message,) = subscriber.take()
            assert message.body == body
            subscriber.settle("ack", message)


@pytest.mark.parametrize("seed", SEEDS)
def test_what_an_original_accepts_is_accepted(originals, cluster, name, seed) -> None:
    accepting = []
    for endpoint in originals:
        with suppress(Rejected, NotConnectedException):
            play(endpoint, seed, name)
            accepting.append(endpoint)
    if not accepting:
        pytest.skip("both originals refuse these frames")
    play(cluster.nodes[1].stomp_endpoint, seed, name)


def test_a_send_to_a_wildcard_without_a_match_is_kept_or_refused(originals, cluster, name) -> None:
    address = f"/queue/{name}.*"
    for endpoint in originals:
        with peers([endpoint]) as connect:
            peer = connect(**LOGIN)
            peer.send(address, "kept")
            peer.subscribe(address)
            assert peer.bodies(1) == ["kept"]
    with peers([cluster.nodes[1].stomp_endpoint]) as connect, pytest.raises(Rejected):
        connect().send(address, "refused")


@pytest.mark.parametrize(
    ("address", "headers"),
    [
        ("/queue/", {}),
        ("/queue/refusals", {"priority": "high"}),
        ("/queue/refusals", {"expires": "never"}),
        ("/queue/refusals", {"amq-msg-type": "film"}),
        ("/queue/refusals", {"transaction": "unknown"}),
        ("/remote-temp-queue/ID:gone:1:1", {}),
    ],
)
def test_a_refused_send_closes_if_an_original_does(originals, cluster, address, headers) -> None:
    def closes(endpoint: str) -> bool:
        with peers([endpoint]) as connect:
            peer = connect(**LOGIN)
            peer.connection.send(address, "no receipt", headers=headers)
            return not peer.is_served()

    assert closes(cluster.nodes[1].stomp_endpoint) == any(map(closes, originals))
