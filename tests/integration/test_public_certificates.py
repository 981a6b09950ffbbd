"""Serves and renews the certificate of a stand-in public CA on real nodes."""

import asyncio
import http.client
import socket
import ssl
import struct
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pika
import pytest
import pytest_asyncio
import redis
from confluent_kafka import Producer
from pika.credentials import ExternalCredentials

from cluster.addresses import address_of
from node.base.config import PROTOCOLS
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import quorumq
from tests.integration.load import WITHIN_S
from tests.integration.mirrors import until_mirror, values
from tests.integration.watching import until_none
from tests.mqtt.device import Device
from tests.public_ca import CLIENT, StandInCa, install

pytestmark = pytest.mark.longer

HOST = "localhost"
JSON = {"Content-Type": "application/json"}
CLIENT_PORTS = ("listen", "metrics_listen", "http_listen", *(f"{p}_listen" for p in PROTOCOLS))


def port_of(node, setting):
    return address_of(node.settings[setting])[1]


def advertise_by_name(node):
    """A public certificate has no IP address."""
    for setting in CLIENT_PORTS:
        if setting in node.settings and setting not in ("metrics_listen", "http_listen"):
            advertise = setting.replace("listen", "advertise")
            node.settings[advertise] = f"{HOST}:{port_of(node, setting)}"


def servers_of(cluster):
    return ",".join(node.settings["advertise"] for node in cluster.nodes.values())


@pytest.fixture(scope="module")
def cas(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cas")
    root = StandInCa(folder, "root")
    devices = StandInCa(folder, "devices")
    return SimpleNamespace(root=root, public=root.intermediate("public"), devices=devices)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(cas):
    protocols = dict.fromkeys(("http", "sqs", "kafka", "amqp", "redis", "activemq", "mqtt"), True)
    settings = {"tls_client_ca_file": cas.devices.file, "http_idle_ms": "1h"}
    environment = {"SSL_CERT_FILE": str(cas.root.file)}
    cluster = LocalCluster(3, secure=True, settings=settings, environment=environment, **protocols)
    public = install(cluster.base_dir / "live", *cas.public.issue(HOST, "*.mq.example"))
    for node_id, node in cluster.nodes.items():
        certificate, key = cluster.tls.renew_node(node_id, hosts=["mq.internal"])
        node.settings.update(public, tls_node_cert_file=certificate, tls_node_key_file=key)
        advertise_by_name(node)
    async with cluster:
        yield cluster


def connect_as_root(cluster, **options):
    return connect(servers_of(cluster), **cluster.client_options | options)


def open_tls(context, port):
    plain = socket.create_connection(("127.0.0.1", port), WITHIN_S)
    return context.wrap_socket(plain, server_hostname=HOST)


async def until_served(cas, certificate, ports):
    """Waits until a client that trusts only the public root gets the certificate on all ports."""
    context = ssl.create_default_context(cafile=cas.root.file)

    def is_served(port):
        with open_tls(context, port) as connection:
            presented = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True))
        return certificate.read_text().startswith(presented)

    await until_none(lambda: asyncio.to_thread(lambda: [p for p in ports if not is_served(p)]))


class Connections:
    """Holds a connection of each protocol to one node. None of them reconnects."""

    def __init__(self, stack, node, cas):
        self.node = node
        self.ca_file = str(cas.root.file)
        self.certificate, self.key = map(str, cas.devices.issue(name="ada", usages=CLIENT))
        context = ssl.create_default_context(cafile=self.ca_file)
        context.load_cert_chain(self.certificate, self.key)
        tls = {"ca_certs": self.ca_file, "certfile": self.certificate, "keyfile": self.key}
        self.devices = [
            stack.enter_context(Device(url.replace("127.0.0.1", HOST), tls=tls))
            for url in (node.mqtt_url, node.mqtt_websocket_url)
        ]
        parameters = pika.ConnectionParameters(
            "127.0.0.1",
            port_of(node, "amqp_listen"),
            credentials=ExternalCredentials(),
            ssl_options=pika.SSLOptions(context, HOST),
            heartbeat=0,
            stack_timeout=WITHIN_S,
        )
        self.amqp = stack.enter_context(pika.BlockingConnection(parameters)).channel()
        self.amqp.confirm_delivery()
        self.kafka = stack.enter_context(open_tls(context, port_of(node, "kafka_listen")))
        self.https = stack.enter_context(closing(http.client.HTTPConnection(HOST)))
        self.https.auto_open = False
        self.https.sock = open_tls(context, port_of(node, "http_listen"))
        self.redis = redis.SSLConnection(
            host=HOST,
            port=port_of(node, "redis_listen"),
            socket_timeout=WITHIN_S,
            socket_connect_timeout=WITHIN_S,
            **{f"ssl_{name}": path for name, path in tls.items()},
        )
        stack.callback(self.redis.disconnect)

    def use(self):
        for device in self.devices:
            assert device.subscribe("state") == 1
        self.amqp.queue_declare("jobs")
        self.amqp.basic_publish("", "jobs", b"job")
        assert self.amqp.basic_get("jobs", auto_ack=True)[2] == b"job"
        self.https.request("POST", "/api/v1/admin/ListTopics", "{}", JSON)
        response = self.https.getresponse()
        assert (response.status, b"orders" in response.read()) == (200, True)
        self.redis.send_command("PING")
        assert self.redis.read_response() == b"PONG"
        assert b"orders" in self._kafka_metadata()
        self._produce_with_librdkafka()

    def _kafka_metadata(self):
        """librdkafka would hide a lost connection. This is Metadata v1 for all topics."""
        request = struct.pack(">hhihi", 3, 1, 0, -1, -1)
        self.kafka.sendall(struct.pack(">i", len(request)) + request)
        with self.kafka.makefile("rb") as answer:
            return answer.read(int.from_bytes(answer.read(4)))

    def _produce_with_librdkafka(self):
        producer = Producer(
            {
                "bootstrap.servers": self.node.settings["kafka_advertise"],
                "broker.address.family": "v4",
                "security.protocol": "SSL",
                "ssl.ca.location": self.ca_file,
                "ssl.certificate.location": self.certificate,
                "ssl.key.location": self.key,
            }
        )
        errors = []
        producer.produce("orders", b"order", on_delivery=lambda error, _: errors.append(error))
        producer.flush(WITHIN_S)
        assert errors == [None]


@pytest.mark.exhaustive
async def test_a_cluster_renews_its_certificate_without_dropping_a_connection(cluster, cas):
    live = cluster.base_dir / "live"
    ports = [port_of(node, name) for node in cluster.nodes.values() for name in CLIENT_PORTS]
    await until_served(cas, live / "fullchain.pem", ports)
    async with connect_as_root(cluster, ca_file=cas.root.file) as root:
        await root.security.create_user("ada")
        await root.security.grant("ada", "admin", cluster=True)
        await root.admin.create_topic("orders")
        with ExitStack() as stack:
            held = [
                await asyncio.to_thread(Connections, stack, node, cas)
                for node in cluster.nodes.values()
            ]
            for connections in held:
                await asyncio.to_thread(connections.use)
            certificate, key = cas.public.issue(HOST)
            install(live, certificate, key)
            await until_served(cas, certificate, ports)
            for connections in held:
                await asyncio.to_thread(connections.use)
        assert await values(root, "orders") == [b"order"] * 6


async def test_the_console_answers_to_the_names_in_the_certificates(cluster, cas):
    port = port_of(cluster.nodes[2], "http_listen")
    context = ssl.create_default_context(cafile=cas.root.file)
    statuses = {"mq.internal": 200, "other.internal": 403}
    for host, status in statuses.items():
        with closing(http.client.HTTPSConnection(HOST, port, context=context)) as connection:
            connection.request("GET", "/api/v1/openapi.json", headers={"Host": host})
            assert connection.getresponse().status == status, host


async def test_an_internal_client_keeps_trusting_the_cluster_ca(cluster):
    async with connect_as_root(cluster, server_name="mq.internal") as root:
        await root.admin.create_topic("internal", partitions=3)
        for partition in range(3):
            await root.send("internal", b"v", partition=partition)
        assert await values(root, "internal") == [b"v"] * 3


@pytest.mark.exhaustive
async def test_a_single_node_with_workers_needs_only_the_public_pair(cluster, cas, monkeypatch):
    single = LocalCluster(1, workers=2, kafka=True, settings={"memory_limit": "2GiB"})
    node = single.nodes[1]
    live = single.base_dir / "live"
    node.settings.update(install(live, *cas.public.issue(HOST)))
    advertise_by_name(node)
    monkeypatch.setenv("SSL_CERT_FILE", str(cas.root.file))
    async with single, connect(servers_of(single), tls=True) as client:
        await client.admin.create_topic("mirrored", partitions=2, replication_factor=1)
        for partition in range(2):
            await client.send("mirrored", b"v", partition=partition)
        options = "--server", servers_of(single), "--tls"
        health = await quorumq(single, *options, "cluster", "health", "--production")
        assert (health.code, health.err) == (0, "")

        certificate, key = cas.public.issue(HOST)
        install(live, certificate, key)
        kafka = port_of(node, "kafka_listen")  # Each worker has its own Kafka port.
        await until_served(cas, certificate, [port_of(node, "metrics_listen"), kafka, kafka + 1])

        async with connect_as_root(cluster, tls=True, ca_file=None) as standby:
            await standby.mirrors.create_mirror("dr", f"quorumq://{servers_of(single)}", tls=True)
            await until_mirror(
                standby, "dr", lambda one: len(one.parts) == 2 and not one.is_copying
            )

            async def is_behind():
                return await values(standby, "mirrored") != [b"v"] * 2

            await until_none(is_behind)
            await standby.mirrors.pause_mirror("dr")  # Its source ends first.
