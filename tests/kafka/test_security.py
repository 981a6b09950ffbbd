"""Connects each client with TLS and SASL, and checks that its user's rights apply."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from confluent_kafka import KafkaException, Producer

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.kafka.confluent import ConfluentClients, numbers, receive, result, values
from tests.kafka.programs import output_of
from tests.kafka.waiting import PATIENCE_S, until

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


def java_settings(
    cluster: LocalCluster, folder: Path, mechanism: str, module: str, user: str, password: str
) -> Path:
    module = f"org.apache.kafka.common.security.{module}"
    properties = folder / "client.properties"
    properties.write_text(
        "security.protocol=SASL_SSL\n"
        f"sasl.mechanism={mechanism}\n"
        f'sasl.jaas.config={module} required username="{user}" password="{password}";\n'
        "ssl.truststore.type=PEM\n"
        f"ssl.truststore.location={cluster.tls.ca_file}\n"
    )
    return properties


def test_the_java_tools_and_kcat_connect(secure, java, name, tmp_path) -> None:
    login = "SCRAM-SHA-512", "scram.ScramLoginModule", USER, PASSWORD
    properties = java_settings(secure, tmp_path, *login)
    arguments = f"--topic {name} --command-config {properties}"
    java.run("topics", secure.kafka_bootstrap, f"--create {arguments}")
    java.run("console-producer", secure.kafka_bootstrap, arguments, "secret\n")
    options = [f"-X{key}={value}" for key, value in settings(secure, "SCRAM-SHA-256").items()]
    assert output_of("kcat", "-b", secure.kafka_bootstrap, *options, "-Cet", name) == "secret\n"


def test_kafkas_tools_administer_users_and_acls(secure, java, name, tmp_path) -> None:
    def tool(program: str, arguments: str) -> str:
        return java.run(program, secure.kafka_bootstrap, f"{arguments} --command-config {root}")

    token = secure.tls.root_token_file.read_text().strip()
    root = java_settings(secure, tmp_path, "PLAIN", "plain.PlainLoginModule", ":token", token)
    user, acl = f"--entity-type users --entity-name {name}", f"--allow-principal User:{name}"
    tool("configs", f"--alter {user} --add-config SCRAM-SHA-512=[iterations=8192,password=secret]")
    tool("configs", f"--alter {user} --add-config producer_byte_rate=1000000")
    described = tool("configs", f"--describe {user}")
    assert "SCRAM-SHA-512=iterations=8192" in described
    assert "producer_byte_rate=1000000" in described
    tool("acls", f"--add {acl} --producer --idempotent --topic t --resource-pattern-type prefixed")
    tool("acls", f"--add {acl} --consumer --topic {name} --group {name}")
    tool("acls", f"--add {acl} --operation Write --transactional-id {name}")
    assert "operation=WRITE" in tool("acls", f"--list --transactional-id {name}")
    listed = tool("acls", f"--list --topic {name} --resource-pattern-type match")
    operations = re.findall(rf"User:{name}, host=\*, operation=(\w+), permissionType=ALLOW", listed)
    assert sorted(operations) == ["CREATE", "DESCRIBE", "DESCRIBE", "READ", "WRITE"]
    denial = f"--deny-principal User:* --operation Create --topic {name}-closed"
    tool("acls", f"--add {denial}")

    login = {**settings(secure, "SCRAM-SHA-512", "secret"), "sasl.username": name}
    with ConfluentClients(secure.kafka_bootstrap, **login) as kafka:
        kafka.send(name, [{"value": "first"}], enable_idempotence=True)  # This creates the topic.
        consumer = kafka.consumer(name)
        consumer.subscribe([name])
        consumer.commit(receive(consumer, 1)[0], asynchronous=False)
        kafka.producer(transactional_id=name).init_transactions(PATIENCE_S)
        with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
            kafka.producer(transactional_id="other").init_transactions(PATIENCE_S)
        with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
            result(kafka.admin.delete_topics([name]))
        kafka.create(f"{name}-open")
        with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
            kafka.create(f"{name}-closed")

    tool("acls", f"--remove --force {acl} --consumer --topic {name} --group {name}")
    listed = tool("acls", "--list")
    assert "READ" not in listed
    assert "User:*, host=*, operation=CREATE, permissionType=DENY" in listed
    tool("configs", f"--alter {user} --delete-config SCRAM-SHA-512")
    assert "SCRAM" not in tool("configs", f"--describe {user}")
