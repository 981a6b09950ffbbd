"""Deletions of retained messages and mappings are counted, and held to that count."""

import asyncio

import pytest

from node.messaging.mqtt.mappings import outbound
from node.store.metadata.topics.model import RETAINED_TOPIC
from quorumq.errors import FailedPrecondition, InvalidRequest
from tests.conformance.delivery_backends import with_client
from tests.simulation.previews.site import preview

pytestmark = pytest.mark.longer


@with_client(nodes=1)
async def test_retained_messages_that_follow_the_preview_stay(cluster, client):
    async def retain(*names):
        for name in names:
            await client.send(RETAINED_TOPIC, b"on", key=name.encode())

    lamps = {"topic_filter": "lamps/#"}
    assert not (await preview(client, delete_retained_messages=lamps)).may_delete_data
    with pytest.raises(InvalidRequest):
        await preview(client, delete_retained_messages={"topic_filter": "#/lamps"})
    await client.admin.create_topic(RETAINED_TOPIC, compaction=True)
    await retain("door", "lamps/0", *(f"lamps/{number}" for number in range(250)))
    impact = await preview(client, delete_retained_messages=lamps)
    assert impact.deleted_messages == 250
    await retain("lamps/7", "lamps/new")
    assert await client.mqtt.delete_retained("lamps/#", consent=impact.consent) == 249
    left = [one.topic for one in await client.mqtt.list_retained()]
    assert left == ["door", "lamps/7", "lamps/new"]


@pytest.mark.parametrize("is_deleted", [True, False])
@with_client(nodes=1)
async def test_a_mapping_drops_only_the_unsent_records_that_were_shown(
    cluster, client, *, monkeypatch, is_deleted
):
    async def end(**how):
        if is_deleted:
            await client.mqtt.delete_mapping("devices/#", topic="commands", **how)
        else:
            await client.mqtt.set_mapping("devices/#", topic="commands", direction="in", **how)

    monkeypatch.setattr(outbound._Forwarder, "_step", lambda _self: asyncio.sleep(1))
    deletion = {"mapping": {"topic_filter": "devices/#", "topic": "commands"}}
    await client.admin.create_topic("commands")
    await client.mqtt.set_mapping("devices/#", topic="commands")
    await client.send("commands", b"off", key=b"devices/7")
    impact = await preview(client, delete_mqtt_mapping=deletion)
    assert impact.deleted_messages == 1
    await client.send("commands", b"off", key=b"devices/8")
    with pytest.raises(FailedPrecondition, match=r"out of date.* 2 messages"):
        await end(consent=impact.consent)
    if not is_deleted:
        with pytest.raises(FailedPrecondition, match="allow_data_loss is needed"):
            await end()
    assert (await client.mqtt.list_mappings())[0].outbound_topic
    await end(consent=(await preview(client, delete_mqtt_mapping=deletion)).consent)
    assert not any(one.outbound_topic for one in await client.mqtt.list_mappings())
