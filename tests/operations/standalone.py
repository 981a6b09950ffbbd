"""Uses the image's standalone node as its manual says, in any kind of container."""

import json
import os
import subprocess
import sys

from tests.operations.containers import wait_until
from tests.tidy.source import ROOT

DEFINITIONS = "queues: [{name: declared}]\n"
PUBLISHED_PORTS = (1883, 5672, 6379, 8083, 9092, 9400, 9460, 9480, 61613, 61614, 61616)
_STORING_PROTOCOLS = ("native", "kafka", "sqs", "amqp", "redis", "stomp")


def wait_until_container_is_healthy(container):
    def is_healthy():
        assert container.process.poll() is None, "the node has exited"
        return container.is_healthy()

    wait_until(is_healthy, "the health check")


def run_with_host_names(network, enter, program, variables):
    """Runs a program of this machine behind the command prefix `enter`, and returns its output."""
    with_names = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"']
    command = [*enter, *with_names, network.hosts_file, *program]
    environment = {"PATH": os.environ["PATH"], "AWS_EC2_METADATA_DISABLED": "true"} | variables
    return subprocess.check_output(command, cwd=ROOT, env=environment, timeout=300, text=True)


def use_every_protocol(network, enter, host, *messages, port_offset=0, kafka_port=9092):
    program = [sys.executable, "-m", "tests.operations.every_protocol"]
    arguments = [host, str(port_offset), str(kafka_port), *messages]
    return json.loads(run_with_host_names(network, enter, [*program, *arguments], {}))


def check_standalone_node(network, container, command, port_offset):
    """The container has DEFINITIONS. The host's ports are `port_offset` above its own."""
    network.set_names({"quorumq": container.address})
    for port in PUBLISHED_PORTS:
        network.publish(("127.0.0.1", port + port_offset), (container.address, port))
    assert not container.is_healthy()
    container.start("node", command)
    wait_until_container_is_healthy(container)
    log = (network.folder / "node.log").read_text()
    assert "applied the definitions" in log
    for port in PUBLISHED_PORTS:
        assert f" at [::]:{port}" in log
        assert f"[::]:{port} (" in log  # The warning about unprotected ports lists it.
    assert "declared" in container.run("quorumq", "queue", "list").stdout

    kafka_port = 9092 + port_offset
    ports = {"port_offset": port_offset, "kafka_port": kafka_port}
    found = use_every_protocol(network, network.on_host, "localhost", "first", **ports)
    assert found["kafka brokers"] == [f"127.0.0.1:{kafka_port}"]
    assert found["native addresses"] == [""]

    assert container.stop(40) == 0
    container.start("node", command)
    wait_until_container_is_healthy(container)
    neighbour, _ = network.attach()
    found = use_every_protocol(network, neighbour, "quorumq", "first", "second", kafka_port=29092)
    assert found["kafka brokers"] == [f"{container.address}:29092"]
    for protocol in _STORING_PROTOCOLS:
        assert found[protocol] == ["first", "second"], protocol
    assert container.stop(40) == 0
