"""Runs paho for Python and Java, MQTT.js and Mosquitto's tools, each across three nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.local_cluster import LocalCluster
from tests.kafka.java_tools import JAVA
from tests.kafka.programs import output_of

FOLDER = Path(__file__).parent
PAYLOADS = [b"%d" % number for number in range(100)]


def urls_of(cluster, kind="mqtt_url"):
    return [getattr(node, kind) for node in cluster.nodes.values()]


@pytest.mark.parametrize(("version", "kind"), [(4, "mqtt_url"), (5, "mqtt_websocket_url")])
def test_paho_gets_every_qos_in_order(cluster, device, name, version, kind):
    urls = urls_of(cluster, kind)
    publisher = device(urls[0], f"{name}-publisher", version=version, persistent=True)
    subscribers = [
        device(urls[1], version=version),
        device(urls[2], name, version=version, persistent=True),
    ]
    assert [one.subscribe(f"{name}/+/#", 2) for one in subscribers] == [2, 2]
    for qos in range(3):
        publisher.publish(f"{name}/a.b", *PAYLOADS, large := bytes(900_000), qos=qos)
        for subscriber in subscribers:
            assert subscriber.payloads(len(PAYLOADS) + 1) == [*PAYLOADS, large]


def test_a_takeover_on_another_node_closes_the_old_connection(cluster, device, name):
    urls = urls_of(cluster)
    watcher = device(urls[2])
    watcher.subscribe(f"{name}/will")
    old = device(urls[0], name, persistent=True, will={"topic": f"{name}/will", "payload": "gone"})
    old.subscribe(name)
    new = device(urls[1], name, persistent=True)
    assert (new.is_present, old.closing()) == (True, 0x8E)
    watcher.publish(name, b"for the new one")
    assert (new.payloads(1), watcher.payloads(1)) == ([b"for the new one"], [b"gone"])


def test_paho_for_java(cluster):
    urls = [f"tcp://{node.mqtt_endpoint}" for node in cluster.nodes.values()]
    urls[2] = cluster.nodes[3].mqtt_websocket_url
    path = f"{FOLDER}/build/classes:{FOLDER}/build/jars/*"
    assert output_of(*JAVA, "-cp", path, "PahoScenarios", *urls).split() == ["3.1.1", "5.0"]


def test_mqtt_js(cluster):
    urls = [cluster.nodes[1].mqtt_websocket_url, *urls_of(cluster)[1:]]
    program = FOLDER / "javascript/mqttjs.test.js"
    shown = output_of("node", "--test-reporter=tap", program, MQTT_URLS=",".join(urls))
    assert sum(line.startswith("ok ") for line in shown.splitlines()) == 5


@pytest.mark.parametrize("version", ["311", "5"])
def test_mosquitto_tools(cluster, name, version):
    def run(tool, node_id, *arguments, text=""):
        host, port = cluster.nodes[node_id].mqtt_endpoint.split(":")
        return output_of(tool, "-h", host, "-p", port, "-V", version, *arguments, text=text)

    session = ("-c", "-i", name, "-q", "2", "-t", f"{name}/stored", "-W", "60")
    run("mosquitto_sub", 1, *session, "-E")
    run("mosquitto_pub", 2, "-q", "2", "-t", f"{name}/stored", "-l", text="a\nb\nc\n")
    assert run("mosquitto_sub", 3, *session, "-C", "3") == "a\nb\nc\n"
    run("mosquitto_pub", 1, "-q", "1", "-r", "-t", f"{name}/state", "-m", "on")
    shown = run("mosquitto_sub", 2, "-t", f"{name}/+", "-v", "-C", "1", "-W", "60")
    assert shown == f"{name}/state on\n"


async def test_tls_and_a_token_on_a_node_with_workers(device, name):
    async with LocalCluster(nodes=1, workers=2, mqtt=True, secure=True) as cluster:
        node, trust = cluster.nodes[1], {"ca_certs": str(cluster.tls.ca_file)}
        login = ":token", cluster.tls.root_token_file.read_text().strip()
        with pytest.raises(ConnectionError, match="Not authorized"):
            device(node.mqtt_url, tls=trust)
        # The kernel gives each connection to either worker.
        subscribers = [
            device(url, f"{name}-{number}", persistent=number > 2, login=login, tls=trust)
            for number, url in enumerate([node.mqtt_url, node.mqtt_websocket_url] * 3)
        ]
        for subscriber in subscribers:
            subscriber.subscribe(name)
        subscribers[0].publish(name, *PAYLOADS)
        for subscriber in subscribers:
            assert subscriber.payloads(len(PAYLOADS)) == PAYLOADS
