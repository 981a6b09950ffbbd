"""Checks that a topic which is restored under another name is inert, and keeps its deny entries."""

import asyncio

import pytest

from node.api.auth.permissions import Action
from node.cli.backup import small_topics
from node.store.metadata.copies import former_names
from tests.simulation.backup.harness import BackupScene, drain, with_backups
from tests.simulation.backup.test_moving_letters import to_queue
from tests.simulation.mirrors.copied_rights import copy, may
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mqtt.harness import MqttCluster


@pytest.mark.longer
@pytest.mark.parametrize(
    "placement", ["shared", pytest.param("dedicated", marks=pytest.mark.longer)]
)
def test_dead_letters_wait_for_the_activation_also_after_a_further_restore(placement, monkeypatch):
    async def scenario(scene):
        client = scene.client
        await client.routing.declare_queue("failed")
        await client.routing.declare_queue(
            "jobs", placement=placement, message_ttl_ms=5_000, **to_queue("failed")
        )
        await client.send("jobs", b"job")
        await scene.create()
        assert await drain(client, "jobs") == [b"job"]
        await scene.restore(client, {"jobs": "copy"})
        await asyncio.sleep(10)
        assert await drain(client, "failed") == []

        await scene.create()
        async with scene.restored() as restored:
            assert await drain(restored, "failed") == []
            topic = await restored.admin.activate_topic("copy")
            assert (topic.is_inert, topic.former_names) == (False, ["default/jobs"])
            await asyncio.sleep(10)
            assert await drain(restored, "failed") == [b"job"]

        await client.routing.delete_queue("jobs")
        await scene.restore(client, {"copy": "jobs"})
        assert await drain(client, "failed") == [b"job"]

    monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    with_backups.run(scenario)


@pytest.mark.longer
@two_sites(nodes=1, kind=MqttCluster)
async def test_the_copy_of_a_session_is_a_plain_queue_behind_the_same_denies(east, west):
    security = east.client.security
    await security.create_user("intern")
    await security.grant("intern", "consume", topic="*/*")
    await security.grant("intern", "consume", topic="mqtt-topic:default/keys", deny=True)
    device = await east.cluster.resume("7", session_expiry=20)
    await device.subscribe("keys")
    await device.disconnect()
    publisher = await east.cluster.connect("publisher")
    await publisher.publish("keys", b"old")
    scene = BackupScene(east.cluster, east.client)
    for names in {"mqtt-session-7": "mqtt-session-7-old"}, {"mqtt-session-7-old": "backlog"}:
        await scene.create()
        await scene.restore(east.client, names)
    await publisher.publish("keys", b"new")
    await asyncio.sleep(30)  # The original expires.
    await copy(west)
    for name in "mqtt-session-7-old", "backlog":
        assert await east.drain(name) == [b"old"]
    for site in east, west:
        assert not may(site, "intern", Action.CONSUME, "default/backlog")


def test_every_reading_of_a_name_that_an_earlier_release_set_aside_counts():
    assert former_names("set-aside/a.b.c.17", ()) == ("a/b.c", "a.b/c")
