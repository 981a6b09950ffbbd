"""Checks that commands find the queues that are not stored under their own names."""

from __future__ import annotations

import subprocess
import sys

from tests.activemq.stomp.peer import peers


def test_consume_takes_the_name_of_any_queue(cluster, name) -> None:
    topic = f"VirtualTopic.{name}"
    with peers([node.stomp_endpoint for node in cluster.nodes.values()]) as connect:
        subscriber = connect(headers={"client-id": name})
        subscriber.subscribe(f"/topic/{topic}", **{"activemq.subscriptionName": "d"})
        subscriber.subscribe(f"/queue/Consumer.A.{topic}", id="2")
        subscriber.close()
        producer = connect()
        producer.send(f"/topic/{topic}", "event")
        producer.send(f"/queue/{topic}", "job")
    expected = {f"durable:{name}:d": "event", f"Consumer.A.{topic}": "event", topic: "job"}
    for queue, body in expected.items():
        command = [sys.executable, "-m", "node", "--server", cluster.servers, "consume"]
        command += [queue, "--count", "1", "--value"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, done.stdout) == (0, f"{body}\n"), done.stderr
