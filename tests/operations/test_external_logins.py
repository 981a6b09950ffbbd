"""Logs stock clients in to a real node, through a real slapd and through an HTTP service.

The suites of AMQP 1.0, ActiveMQ and the console have the same test for their clients.
"""

import asyncio
import json
import queue
from base64 import b64encode
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from uuid import uuid4

import confluent_kafka
import pika
import pytest
import redis
import stomp
from paho.mqtt import MQTTException, publish

import quorumq
from node.cli.framework import failures
from tests.integration.command import quorumq as run_command
from tests.integration.metrics import get, metrics
from tests.logins.nodes import ACCOUNTS, external_logins, logins_fixture
from tests.logins.slapd import SERVICE_PASSWORD

TIMEOUT_S = 60
ALICE = ACCOUNTS["ldap"]
PROTOCOLS = dict.fromkeys(("http", "kafka", "amqp", "redis", "activemq", "mqtt"), True)

logins = logins_fixture(workers=2, **PROTOCOLS)


def address(endpoint):
    host, port = endpoint.split(":")
    return host, int(port)


def native(node, name, password):
    options = {"user": name, "password": password, "tls": False}
    with quorumq.blocking.connect(node.client_endpoint, **options) as client:
        topic = uuid4().hex
        client.admin.create_topic(topic)
        client.send(topic, b"a")


def management_api(node, name, password):
    header = {"Authorization": f"Basic {b64encode(f'{name}:{password}'.encode()).decode()}"}
    urlopen(Request(f"{node.http_url}/api/queues", headers=header), timeout=TIMEOUT_S).close()


def kafka(node, name, password):
    errors = []
    login = {"sasl.mechanism": "PLAIN", "sasl.username": name, "sasl.password": password}
    options = {"bootstrap.servers": node.kafka_endpoint, "security.protocol": "SASL_PLAINTEXT"}
    producer = confluent_kafka.Producer(options | login | {"error_cb": errors.append})
    producer.produce("kafka", b"a", on_delivery=lambda error, _: error and errors.append(error))
    while producer.flush(0.05) and not errors:
        pass
    producer.purge()
    if errors:
        raise confluent_kafka.KafkaException(errors[0])


def amqp_connection(node, name, password):
    credentials = pika.PlainCredentials(name, password)
    return pika.BlockingConnection(
        pika.ConnectionParameters(*address(node.amqp_endpoint), credentials=credentials)
    )


def amqp(node, name, password):
    with amqp_connection(node, name, password) as connection:
        connection.channel().queue_declare("amqp", durable=True)


def redis_client(node, name, password):
    options = {"username": name, "password": password, "retry": None, "socket_timeout": TIMEOUT_S}
    return redis.Redis(*address(node.redis_endpoint), **options)


def redis_streams(node, name, password):
    with redis_client(node, name, password) as client:
        client.xadd("redis", {"a": "b"})


def stomp_client(node, name, password):
    frames = queue.Queue()
    listener = stomp.ConnectionListener()
    listener.on_connected = listener.on_error = frames.put
    connection = stomp.Connection12([address(node.stomp_endpoint)])
    connection.set_listener("", listener)
    connection.connect(name, password)
    answer = frames.get(timeout=TIMEOUT_S)
    if answer.cmd != "CONNECTED":
        raise ConnectionError(answer.headers["message"])
    connection.disconnect()


def mqtt(node, name, password):
    host, port = address(node.mqtt_endpoint)
    login = {"username": name, "password": password}
    publish.single("mqtt", "a", qos=1, hostname=host, port=port, auth=login, client_id=name)


# Each client's error for a wrong password, and for a provider that is down.
CLIENTS = {
    native: ((quorumq.QuorumqError, "password is wrong"), None),
    management_api: ((HTTPError, "401"), (HTTPError, "429")),
    kafka: (
        (confluent_kafka.KafkaException, "password is wrong"),
        (confluent_kafka.KafkaException, "_TRANSPORT|_ALL_BROKERS_DOWN"),
    ),
    amqp: ((pika.exceptions.AMQPError, "403"), (pika.exceptions.AMQPError, "320")),
    redis_streams: ((redis.AuthenticationError, "invalid"), (redis.BusyLoadingError, "try again")),
    stomp_client: ((ConnectionError, "password is wrong"), (ConnectionError, "try again")),
    mqtt: ((MQTTException, "Bad user name"), (MQTTException, "unavailable")),
}


async def health_warnings(logins):
    cluster = await logins.root.admin.get_cluster()
    return [text for node in cluster.nodes for text in node.warnings if "check logins" in text]


async def until(condition):
    async with asyncio.timeout(TIMEOUT_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("provider", ACCOUNTS)
@pytest.mark.parametrize("client", CLIENTS)
async def test_a_stock_client_logs_in(logins, client, provider):
    name, password, _ = ACCOUNTS[provider]
    await asyncio.to_thread(client, logins.node, name, password)
    kind, text = CLIENTS[client][0]
    with pytest.raises(kind, match=text):
        await asyncio.to_thread(client, logins.node, name, "incorrect")


async def test_an_account_cannot_pose_as_a_user_or_as_another_provider_s_group(logins):
    def publish_as(user_id):
        with amqp_connection(logins.node, "ALICE", ALICE.password) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish("", "nowhere", b"", pika.BasicProperties(user_id=user_id))

    await asyncio.to_thread(publish_as, "ldap:alice")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="user_id"):
        await asyncio.to_thread(publish_as, "ALICE")
    logins.service.tags["ldap:alice"] = "ldap:writers group:ldap:writers"
    with pytest.raises(redis.exceptions.NoPermissionError, match="http:ldap:alice"):
        await asyncio.to_thread(redis_streams, logins.node, "ldap:alice", ACCOUNTS["http"].password)


async def test_the_command_shows_each_step_the_groups_and_the_rights(logins, tmp_path):
    file = tmp_path / "node.toml"
    file.write_text("".join(f"{key} = {json.dumps(v)}\n" for key, v in logins.settings.items()))

    def try_login(name, password, *options):
        caller = ("--no-tls", "--token-file", logins.settings["auth_root_token_file"], *options)
        command = (*caller, "user", "try-login", name, "--config", str(file))
        return run_command(logins.cluster, *command, given=password.encode())

    shown = await try_login("Alice", ALICE.password)
    assert shown.code == failures.OK, shown
    for text in ("with TLS", "bound as uid=alice,", "indirect member of cn=staff,", "admin"):
        assert text in shown.out
    found = (await try_login(*ACCOUNTS["http"][:2], "--output", "json")).json
    assert found["groups"] == ["group:http:management", "group:http:writers"]
    assert [entry["principal"] for entry in found["acls"]] == ["group:http:writers"]
    wrong = await try_login("alice", "incorrect")
    assert wrong.code == failures.REFUSED
    assert "INVALID_CREDENTIALS" in wrong.out
    await logins.root.security.create_user("local")
    assert "local user" in (await try_login("Local", "a local password")).err
    assert "a local password" not in str(logins.service.requests)


async def test_the_service_gets_the_id_of_an_mqtt_client(logins):
    logins.service.tags["erin"] = "writers"
    password = ACCOUNTS["http"].password
    await asyncio.to_thread(mqtt, logins.node, "erin", password)
    fields = {"username": "erin", "password": password, "vhost": "/", "client_id": "erin"}
    assert ("POST", fields) in logins.service.requests


async def test_the_service_gets_the_virtual_host_of_an_mqtt_client(logins):
    logins.service.tags |= {"frank": "writers", "00:1b:44": "writers"}
    await logins.root.security.grant("group:http:writers", "produce", topic="plant/*")
    for name in ("plant:frank", "00:1b:44"):
        await asyncio.to_thread(mqtt, logins.node, name, ACCOUNTS["http"].password)
    asked = {(fields["username"], fields.get("vhost")) for _, fields in logins.service.requests}
    assert {("frank", "plant"), ("00:1b:44", "/")} <= asked


async def test_while_the_directory_is_down_clients_are_told_to_retry(logins):
    with redis_client(logins.node, *ALICE[:2]) as connected:
        await asyncio.to_thread(connected.ping)
        assert await health_warnings(logins) == []
        logins.directory.stop()
        try:
            for client, (_, unavailable) in CLIENTS.items():
                if unavailable is not None:
                    with pytest.raises(unavailable[0], match=unavailable[1]):
                        await asyncio.to_thread(client, logins.node, "bob", ALICE.password)
            await asyncio.to_thread(connected.xadd, "redis", {"a": "b"})
            assert "Connection refused" in (await health_warnings(logins))[0]
            assert (await metrics(logins.node))["quorumq_failing_login_providers"] == 1
        finally:
            await logins.directory.start()
    _, exposed = await get(logins.node, "/metrics")
    audit = Path(logins.settings["audit_file"]).read_text()
    written = exposed + audit + logins.node.log_path.read_text()
    for secret in ("directory-p", "service-p", SERVICE_PASSWORD):
        assert secret not in written


@pytest.mark.parametrize("pause_s", [0, pytest.param(60, marks=pytest.mark.exhaustive)])
async def test_a_connection_outlives_the_directory_but_not_its_account(tmp_path, pause_s):
    async with external_logins(tmp_path, recheck_ms=200, redis=True) as logins:
        with redis_client(logins.node, *ALICE[:2]) as client:

            async def outcome():
                try:
                    await asyncio.to_thread(client.xadd, "redis", {"a": "b"})
                except redis.RedisError as error:
                    return type(error)

            async def becomes(expected):
                async def has_come():
                    return await outcome() is expected

                await until(has_come)

            connection_id = await asyncio.to_thread(client.client_id)
            logins.directory.pause()
            for _ in range(pause_s + 1):
                assert await outcome() is None
                await asyncio.sleep(min(pause_s, 1))
            logins.directory.resume()
            assert await asyncio.to_thread(client.client_id) == connection_id
            await logins.directory.start(is_alice_writer=False)
            await becomes(redis.exceptions.NoPermissionError)
            await logins.directory.start(is_alice_disabled=True)
            await becomes(redis.AuthenticationError)
