"""Kills the node of a device, which then continues on another one."""

from __future__ import annotations

from tests.integration.watching import until_none


async def test_a_session_its_backlog_and_its_will_survive_their_node(cluster, client, device, name):
    async def is_unretained():
        return not await client.mqtt.list_retained(f"{name}/status")

    urls = [node.mqtt_url for node in cluster.nodes.values()]
    will = {"topic": f"{name}/status", "payload": "offline", "qos": 1, "retain": True}
    watcher = device(urls[2], f"{name}-watcher", persistent=True)
    watcher.subscribe(f"{name}/status")
    offline = device(urls[0], name, version=4, persistent=True)
    offline.subscribe(f"{name}/orders", 2)
    offline.close()
    publisher = device(urls[0], will=will)
    payloads = [b"%d" % number for number in range(50)]
    publisher.publish(f"{name}/orders", *payloads, qos=2)
    cluster.kill(1)
    resumed = device(urls[1], name, version=4, persistent=True)
    assert resumed.is_present
    assert resumed.payloads(len(payloads)) == payloads
    assert watcher.payloads(1) == [b"offline"]
    await until_none(is_unretained)  # The retained copy is stored beside the watcher's.
    resumed.subscribe(f"{name}/status")
    assert [(one.payload, one.retain) for one in resumed.take()] == [(b"offline", True)]
