"""Tests MQTT logins with client certificates on a real node."""

import asyncio

import pytest

from quorumq import connect
from tests.mqtt.device import Device


def use_certificates(cluster):
    def device(holder, client_id, url=cluster.nodes[1].mqtt_url):
        certificate, key = map(str, cluster.issue_client_certificate(holder))
        tls = {"ca_certs": str(cluster.tls.ca_file), "certfile": certificate, "keyfile": key}
        return Device(url, client_id, tls=tls)

    with device("fleet:pump ü:1", "pump ü:1") as pump:
        assert (pump.subscribe("dev/pump ü:1/#"), pump.subscribe("dev/valve/#")) == (1, 0x87)
        pump.publish("dev/pump ü:1/state", b"on")
        assert pump.payloads(1) == [b"on"]
    with device("fleet", "valve", cluster.nodes[1].mqtt_websocket_url) as unbound:
        assert unbound.subscribe("dev/valve/#") == 1
    for holder in ("fleet:fan", "nobody"):
        with pytest.raises(ConnectionError, match="Not authorized"):
            device(holder, "valve")


async def test_a_certificate_names_the_user_and_can_fix_the_client_id(secure_node):
    async with connect(secure_node.servers, **secure_node.client_options) as root:
        await root.security.create_user("fleet")
        own = "mqtt-topic:default/dev/${client_id}/#"
        await root.security.grant("fleet", ["produce", "consume"], topic=own)
    await asyncio.to_thread(use_certificates, secure_node)
