"""Checks TLS, SASL, ACLs and quotas through confluent-kafka, against a real node."""

from __future__ import annotations

import asyncio
import time

import pytest_asyncio
from confluent_kafka import KafkaError, KafkaException, Producer

from quorumq import connect
from tests.real_nodes import cluster_fixture

PASSWORD = "correct horse"
WAIT_S = 60


cluster = cluster_fixture(1, kafka=True, secure=True, scope="module")


@pytest_asyncio.fixture(loop_scope="session")
async def root(cluster):
    async with connect(cluster.servers, **cluster.client_options) as client:
        yield client


class Sender:
    """Wraps a producer, and collects what its callbacks report."""

    def __init__(self, cluster, settings):
        self.errors, self.throttles = [], []
        self.producer = Producer(
            {
                "bootstrap.servers": cluster.kafka_bootstrap,
                "ssl.ca.location": str(cluster.tls.ca_file),
                "error_cb": lambda error: self.errors.append(error.code()),
                "throttle_cb": lambda event: self.throttles.append(event.throttle_time),
                "log_level": 0,
                **settings,
            }
        )

    async def send(self, topic, value=b"v"):
        """Returns the error code, or None."""
        results = []
        try:
            self.producer.produce(topic, value, on_delivery=lambda error, _: results.append(error))
        except KafkaException as refused:  # The topic's metadata arrived first.
            return refused.args[0].code()
        await self.until(lambda: results)
        return results[0] and results[0].code()

    async def until(self, condition):
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert time.monotonic() < deadline, self.errors
            await asyncio.to_thread(self.producer.poll, 0.05)


def sasl(mechanism, user, password):
    return {
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": mechanism,
        "sasl.username": user,
        "sasl.password": password,
    }


async def add_user(root, name):
    await root.security.create_user(name, password=PASSWORD)
    await root.security.grant(name, "produce", topic=name)
    await root.admin.create_topic(name)


async def test_each_kind_of_credentials_has_the_rights_of_its_user(cluster, root):
    await add_user(root, "ada")
    await root.admin.create_topic("secret")
    token = (await root.security.create_token("ada")).secret
    certificate, key = map(str, cluster.issue_client_certificate("ada"))
    for settings in (
        sasl("PLAIN", "ada", PASSWORD),
        sasl("PLAIN", ":token", token),
        sasl("SCRAM-SHA-256", "ada", PASSWORD),
        sasl("SCRAM-SHA-512", "ada", PASSWORD),
        {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "OAUTHBEARER",
            "oauth_cb": lambda _: (token, time.time() + 3_600),
        },
        {
            "security.protocol": "SSL",
            "ssl.certificate.location": certificate,
            "ssl.key.location": key,
        },
    ):
        sender = Sender(cluster, settings)
        assert await sender.send("ada") is None
    assert await sender.send("secret") == KafkaError.TOPIC_AUTHORIZATION_FAILED
    assert len([record async for record in root.reader("ada", follow=False)]) == 6


async def test_a_disabled_user_loses_its_connection_and_cannot_log_in(cluster, root):
    await add_user(root, "bob")
    sender = Sender(cluster, sasl("SCRAM-SHA-256", "bob", PASSWORD))
    assert await sender.send("bob") is None
    await root.security.alter_user("bob", disabled=True)
    await sender.until(lambda: KafkaError._AUTHENTICATION in sender.errors)


async def test_a_quota_delays_a_producer_without_failing_it(cluster, root):
    await add_user(root, "eve")
    await root.security.set_quota(principal="eve", produce_bytes_per_s=100_000)
    sender = Sender(cluster, sasl("PLAIN", "eve", PASSWORD))
    assert await sender.send("eve", bytes(200_000)) is None
    assert await sender.send("eve", bytes(100_000)) is None
    await sender.until(lambda: any(sender.throttles))
