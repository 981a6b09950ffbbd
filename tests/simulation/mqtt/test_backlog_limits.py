"""Only a policy limits the backlog of a session or a shared subscription."""

import asyncio

import pytest

from node.messaging.mqtt.routing import shares
from node.messaging.mqtt.sessions import service
from node.messaging.mqtt.sessions.names import session_spec
from node.store.metadata.policies import queues
from node.store.metadata.policies.topics import effective_settings
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.mqtt.harness import with_mqtt

pytestmark = pytest.mark.longer

FORMER_LENGTH = 3


def former_spec(*arguments):
    """Returns the declaration of release 0.8.0, with a smaller length."""
    spec = session_spec(*arguments)
    spec.subscription_config.policy.length_max = FORMER_LENGTH
    spec.topic_config.retention_bytes = 1 << 30
    return spec


@pytest.fixture(params=["new", "stored"])
def origin(request, monkeypatch):
    if request.param == "stored":
        monkeypatch.setattr(queues, "_FORMER_MQTT_LENGTH", FORMER_LENGTH)
        monkeypatch.setattr(service, "session_spec", former_spec)
        monkeypatch.setattr(shares, "session_spec", former_spec)


@pytest.mark.parametrize(
    ("topic_filter", "name"), [("t", "mqtt-session-device"), ("$share/g/t", "mqtt-share-g/t")]
)
@with_mqtt(nodes=1)
async def test_only_a_policy_limits_a_backlog(cluster, *, origin, topic_filter, name):
    device = await cluster.resume("device")
    assert await device.subscribe(topic_filter, 1) == 1
    await device.disconnect()
    publisher = await cluster.connect("publisher")

    async def waiting_after_five_more():
        for _ in range(5):
            await publisher.publish("t", b"reading", 1)
        await asyncio.sleep(10)
        return (await native.routing.get_queue(name)).account.waiting

    async with await ClusterBackend(cluster).connect() as native:
        assert await waiting_after_five_more() == 5
        catalog = cluster.nodes[1].broker.catalog
        topic = catalog.topic_by_name((await native.routing.get_queue(name)).topic)
        (row,) = catalog.subscriptions_of(topic.number)
        assert not queues.settings_with_policies(catalog, row).rules.has_length_limit
        await native.policies.set_policy("dated", "^mqtt-", message_ttl_ms=86_400_000)
        assert not effective_settings(catalog, topic).retention_bytes
        assert await waiting_after_five_more() == 10
        await native.policies.set_policy("dated", "^mqtt-", length_max=12)
        assert await waiting_after_five_more() == 12
