"""Tests to which addresses a mirror may send its login without TLS."""

from types import SimpleNamespace

import pytest
from kafka.protocol import metadata

from node.base.rpc.errors import RequestRefused
from node.base.tls.mirror_login import exposed_address, tls_context
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.protocols.sources.kafka.connection import BrokerConnection, Login
from node.store.metadata.mirrors.model import MirrorPhase, StoredMirror
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorSecrets

PASSWORD = MirrorSecrets(password="hunter2")


def config_of(source, *, allow_plaintext=False, **fields):
    return MirrorConfig(source=source, allow_plaintext=allow_plaintext, **fields)


@pytest.mark.parametrize("secrets", [PASSWORD, MirrorSecrets(token="hunter2")])
@pytest.mark.parametrize(
    "source",
    [
        "quorumq://localhost:9400,east.example:9400",
        "kafka://127.0.0.1.example:9092",
        "redis://192.0.2.1/3",
        "amqp://rabbit.example:5672/%2F",
        "openwire://[2001:db8::1]:61616",
        "stomp://[broken",
        "sqs://sqs.example",
    ],
)
def test_a_login_beyond_loopback_needs_tls_or_permission(source, secrets):
    with pytest.raises(RequestRefused, match="without TLS") as refused:
        tls_context(config_of(source), secrets)
    assert "hunter2" not in str(refused.value)
    assert not exposed_address(config_of(source, tls=True), secrets)
    assert not exposed_address(config_of(source, allow_plaintext=True), secrets)
    assert not exposed_address(config_of(source), MirrorSecrets())


@pytest.mark.parametrize(
    "source", ["redis://localhost/3", "kafka://127.0.0.1:1,[::1]:2", "amqp://LOCALHOST:1/%2F"]
)
def test_loopback_needs_neither(source):
    assert tls_context(config_of(source), PASSWORD) is None


@pytest.mark.parametrize(
    ("url", "exposed"),
    [("http://rabbit:15672", "rabbit:15672"), ("https://rabbit", ""), ("http://localhost:1", "")],
)
def test_the_management_api_has_its_own_protection(url, exposed):
    config = config_of("amqp://rabbit", tls=True, options={"management": url})
    assert exposed_address(config, PASSWORD) == exposed


async def test_a_kafka_broker_cannot_advertise_the_login_away(monkeypatch):
    monkeypatch.delattr("asyncio.open_connection")  # The refusal must come first.
    row = StoredMirror(
        name="move",
        phase=MirrorPhase.RUNNING,
        config=config_of("kafka://localhost:9092", user="ada").SerializeToString(),
        secrets=PASSWORD.SerializeToString(),
    )
    login = Login(MirrorRun(SimpleNamespace(context=None), row))
    with pytest.raises(SourceError, match=r"broker\.example:9092 without TLS"):
        await BrokerConnection(login, ("broker.example", 9092)).ask(metadata.ApiVersionsRequest())
