"""An operator pages through MQTT's sessions and retained messages, and manages mappings."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.mqtt.device import Device
from tests.real_nodes import cluster_fixture

MARKUP = "<b>lamp</b>"


cluster = cluster_fixture(1, http=True, mqtt=True, scope="module")


def leave_behind(url):
    with Device(url, MARKUP, persistent=True) as lamp:
        for room in ("hall", "garage", "cellar", "attic"):
            lamp.subscribe(f"home/{room}/set")
    with Device(url, "panel") as panel:
        panel.publish("home/hall/set", b"on", b"off", b"on")
        for number in range(51):
            panel.publish(f"state/{number:02}", b'{"celsius": %d}' % number, retain=True)


@pytest.mark.exhaustive
async def test_the_console_shows_and_deletes_what_mqtt_clients_leave(console, cluster, client):
    await client.policies.set_policy("short", "^mqtt-session-", length_max=2)
    await asyncio.to_thread(leave_behind, cluster.nodes[1].mqtt_url)
    await console.open("mqtt")
    cells = console.row("Sessions", MARKUP).get_by_role("cell")
    await expect(cells).to_contain_text([MARKUP, "Offline", "2", "0", "1", "home/attic/set"])
    await console.photograph("mqtt-sessions")
    await console.press("All 4")
    await expect(console.dialog).to_contain_text("home/hall/set")
    await console.press("Close")
    await console.press("Delete")
    await console.submit("Delete session")
    await console.shows("No persistent sessions")

    await console.follow("Retained messages")
    await console.shows("51 retained messages")
    await console.photograph("mqtt-retained")
    await console.press("Next")
    await expect(console.row("Retained messages", "state/50")).to_contain_text('{"celsius": 50}')
    await console.press("Delete", console.row("Retained messages", "state/50"))
    await console.shows("In all, it deletes 1 message")
    await console.submit("Delete message")
    await console.shows("50 retained messages")

    await client.admin.create_topic("readings")
    await console.follow("Mappings")
    await console.press("Create mapping")
    fields = {"Topic filter": "state/#", "Name of the target": "readings"}
    await console.submit("Create mapping", fields)
    await expect(console.row("Mappings", "state/#")).to_contain_text("Both ways")
    await console.photograph("mqtt-mappings")
    await console.press("Delete", console.row("Mappings", "state/#"))
    await console.shows("It deletes no messages")
    await console.submit("Delete mapping")
    await console.shows("No mappings")
