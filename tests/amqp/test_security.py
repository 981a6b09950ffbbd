"""Connects each client with TLS and a password, and checks that its user's rights apply."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from urllib.parse import quote

import aio_pika
import pika
import pytest
import pytest_asyncio
from pika.exceptions import ChannelClosedByBroker, ProbableAuthenticationError

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.amqp.celery_tasks import create_app
from tests.amqp.celery_workers import celery_worker
from tests.amqp.inbox import PikaInbox
from tests.amqp.management import ManagementCaller
from tests.amqp.programs import amqplib_passes, java_passes
from tests.kafka.waiting import PATIENCE_S

PASSWORD = "a password for tests"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secure() -> AsyncIterator[LocalCluster]:
    async with (
        LocalCluster(amqp=True, http=True, secure=True) as cluster,
        await connect(cluster.servers, **cluster.client_options) as root,
    ):
        for user, action, topic in (
            ("owner", "admin", "default/t*"),
            ("sender", "produce", "default/t*"),
            ("celery", "admin", "jobs/*"),
        ):
            await root.security.create_user(user, password=PASSWORD)
            await root.security.grant(user, action, topic=topic)
        await root.security.grant("owner", "admin", topic="default/amq.*")
        yield cluster


def urls_of(cluster: LocalCluster, user: str, password: str = PASSWORD) -> list[str]:
    nodes = cluster.nodes.values()
    return [f"amqps://{user}:{quote(password)}@{node.amqp_endpoint}/%2F" for node in nodes]


def trusting(cluster: LocalCluster) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=cluster.tls.ca_file)


def pika_connection(cluster: LocalCluster, url: str) -> pika.BlockingConnection:
    parameters = pika.URLParameters(url)
    parameters.ssl_options = pika.SSLOptions(trusting(cluster), "127.0.0.1")
    return pika.BlockingConnection(parameters)


def test_pika_has_the_rights_of_its_user(secure, name) -> None:
    with (
        pika_connection(secure, urls_of(secure, "owner")[0]) as owning,
        pika_connection(secure, urls_of(secure, "sender")[1]) as sending,
    ):
        owner, sender = owning.channel(), sending.channel()
        owner.queue_declare(name, durable=True)
        sender.confirm_delivery()
        sender.basic_publish("", name, "secret")
        for connection, forbidden in (
            (sending, lambda channel: channel.basic_get(name)),
            (sending, lambda channel: PikaInbox(channel, name)),
            (sending, lambda channel: channel.queue_purge(name)),
            (sending, lambda channel: channel.queue_delete(name)),
            (sending, lambda channel: channel.exchange_declare(name)),
            (owning, lambda channel: channel.queue_declare("forbidden", durable=True)),
        ):
            with pytest.raises(ChannelClosedByBroker, match=r"403.*ACCESS_REFUSED"):
                forbidden(connection.channel())
        assert owner.basic_get(name)[2] == b"secret"


@pytest.mark.parametrize(("user", "password"), [("owner", "wrong"), ("guest", "guest")])
def test_a_wrong_password_is_reported(secure, user, password) -> None:
    with pytest.raises(ProbableAuthenticationError, match="403"):
        pika_connection(secure, urls_of(secure, user, password)[0])


async def test_aio_pika_has_the_rights_of_its_user(secure, name) -> None:
    url = urls_of(secure, "owner")[2]
    async with await aio_pika.connect(url, ssl_context=trusting(secure)) as connection:
        channel = await connection.channel()
        queue = await channel.declare_queue(name, durable=True)
        await channel.default_exchange.publish(aio_pika.Message(b"secret"), name)
        assert (await queue.get(timeout=PATIENCE_S)).body == b"secret"
        with pytest.raises(aio_pika.exceptions.ChannelClosed, match="ACCESS_REFUSED"):
            await channel.declare_exchange("forbidden")


def test_amqplib_has_the_rights_of_its_user(secure, name) -> None:
    authority = str(secure.tls.ca_file)
    assert amqplib_passes(urls_of(secure, "owner"), name, NODE_EXTRA_CA_CERTS=authority) == 7


def test_the_java_client_has_the_rights_of_its_user(secure, name) -> None:
    passed = java_passes(urls_of(secure, "owner"), name, AMQP_CA_FILE=str(secure.tls.ca_file))
    assert (len(passed), passed[-1]) == (8, "rights")


def test_celery_uses_tls_and_its_own_virtual_host(secure, tmp_path) -> None:
    tls = {"broker_use_ssl": {"ca_certs": str(secure.tls.ca_file), "cert_reqs": ssl.CERT_REQUIRED}}
    urls = [url.replace("/%2F", "/jobs") for url in urls_of(secure, "celery")]
    with (
        celery_worker(tmp_path, "secure@test", broker_url=urls[1], **tls),
        create_app({"broker_url": urls[0], **tls}) as app,
    ):
        assert app.tasks["add"].delay(1, 2).get(PATIENCE_S) == 3


async def test_the_management_api_has_the_rights_of_its_user(secure, name) -> None:
    node, queue = secure.nodes[1], f"queues/%2F/{name}"
    for login in ((), ("owner", "wrong"), ("guest", "guest")):
        answer = await ManagementCaller(node, *login).send("GET", "feature-flags")
        assert (answer.status, answer.headers["WWW-Authenticate"]) == (401, 'Basic realm="quorumq"')
    browser = await ManagementCaller(node).send("GET", "whoami", headers={"Sec-Fetch-Site": "none"})
    assert "Basic" not in browser.headers["WWW-Authenticate"]

    owner, celery = (ManagementCaller(node, user, PASSWORD) for user in ("owner", "celery"))
    assert await owner.get("whoami") == {"name": "owner", "tags": ["management"]}
    assert await owner.status("PUT", queue, {}) == 201
    assert (await owner.get(queue))["messages"] == 0
    for method, path in (("GET", queue), ("DELETE", queue), ("GET", "nodes")):
        assert await celery.status(method, path) == 403
    for path in ("queues/%2F", "bindings/%2F"):
        assert await celery.get(path) == []
    assert (await celery.get("definitions/%2F"))["queues"] == []
    assert (await celery.get("overview"))["product_name"] == "quorumq"
    denied = await celery.refusal("POST", "definitions", {"queues": [{"name": f"{name}2"}]})
    assert "PERMISSION_DENIED" in denied[1]

    users = {"users": [{"name": name, "password": PASSWORD}]}
    assert await owner.status("POST", "definitions", users) == 403
    root = ManagementCaller(node, "", secure.tls.root_token_file.read_text().strip())
    assert await root.status("POST", "definitions", users) == 204
    assert (await ManagementCaller(node, name, PASSWORD).get("whoami"))["name"] == name
    assert await root.status("GET", "health/checks/certificate-expiration/1/days") == 200
    assert await root.status("GET", "health/checks/certificate-expiration/99/years") == 503
