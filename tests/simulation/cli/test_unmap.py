"""Tests the question that precedes the end of an outbound MQTT mapping."""

import asyncio

import click
import pytest

from node.cli.framework import impacts
from node.cli.resources import mqtt
from node.messaging.mqtt.mappings import outbound
from tests.conformance.delivery_backends import with_client

pytestmark = pytest.mark.longer


@pytest.mark.parametrize("words", [["unmap"], ["map", "--direction", "in"]])
def test_a_script_needs_consent_to_drop_unsent_records(monkeypatch, capsys, words):
    def run(work):
        async def scenario(_cluster, client):
            await client.admin.create_topic("commands")
            await client.mqtt.set_mapping("devices/#", topic="commands")
            await client.send("commands", b"off", key=b"devices/7")
            return await work(client)

        return with_client.run(scenario, nodes=1)

    monkeypatch.setattr(outbound._Forwarder, "_step", lambda _self: asyncio.sleep(1))
    monkeypatch.setattr(impacts, "run", run)
    monkeypatch.setattr(mqtt, "change", lambda _work: pytest.fail("the mapping was changed"))
    with pytest.raises(click.UsageError, match="needs --yes"):
        mqtt.command.main([*words, "devices/#", "--topic", "commands"], standalone_mode=False)
    assert "deletes up to 1 message" in capsys.readouterr().err
