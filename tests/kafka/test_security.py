"""Connects each client with TLS and SASL, and checks that its user's rights apply."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from confluent_kafka import KafkaException, Producer

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.kafka.confluent import ConfluentClients, numbers, receive, values
from tests.kafka.programs import output_of
from tests.kafka.waiting import until

USER, PASSWORD = "billing", "a password for tests"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secure() -> AsyncIterator[LocalCluster]:
    """The user may administer the topics whose names begin with `t`."""
    async with (
        LocalCluster(1, kafka=True, secure=True) as cluster,
        await connect(cluster.servers, **cluster.client_options) as root,
    ):
        await root.security.create_user(USER, password=PASSWORD)
        await root.security.grant(USER, "admin", topic="default/t*")
        yield cluster


def settings(cluster: LocalCluster, mechanism: str, password: str = PASSWORD) -> dict[str, str]:
    return {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(cluster.tls.ca_file),
        "sasl.mechanism": mechanism,
        "sasl.username": USER,
        "sasl.password": password,
    }


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_confluent_kafka_has_the_rights_of_its_user(secure, name, mechanism) -> None:
    with ConfluentClients(secure.kafka_bootstrap, **settings(secure, mechanism)) as kafka:
        kafka.create(name)
        kafka.send(name, ({"value": text} for text in numbers(0, 3)), enable_idempotence=True)
        consumer = kafka.consumer(name)
        consumer.subscribe([name])
        messages = receive(consumer, 3)
        consumer.commit(messages[-1], asynchronous=False)
        assert values(messages) == numbers(0, 3)
        with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
            kafka.create("forbidden")


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
def test_a_wrong_password_is_reported(secure, mechanism) -> None:
    errors = []
    wrong = {**settings(secure, mechanism, "wrong"), "bootstrap.servers": secure.kafka_bootstrap}
    with Producer({**wrong, "error_cb": errors.append}) as producer:
        until(lambda: producer.poll(0.1) and "_AUTHENTICATION" in [e.name() for e in errors])


def test_the_java_tools_and_kcat_connect(secure, java, name, tmp_path) -> None:
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    properties = tmp_path / "client.properties"
    properties.write_text(
        "security.protocol=SASL_SSL\n"
        "sasl.mechanism=SCRAM-SHA-512\n"
        f'sasl.jaas.config={module} required username="{USER}" password="{PASSWORD}";\n'
        "ssl.truststore.type=PEM\n"
        f"ssl.truststore.location={secure.tls.ca_file}\n"
    )
    arguments = f"--topic {name} --command-config {properties}"
    java.run("topics", secure.kafka_bootstrap, f"--create {arguments}")
    java.run("console-producer", secure.kafka_bootstrap, arguments, "secret\n")
    options = [f"-X{key}={value}" for key, value in settings(secure, "SCRAM-SHA-256").items()]
    assert output_of("kcat", "-b", secure.kafka_bootstrap, *options, "-Cet", name) == "secret\n"
