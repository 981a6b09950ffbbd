"""The data directory of `quorumq dev`, which records the node count and ports of its cluster."""

from __future__ import annotations

import fcntl
import json
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from node.base.config import ACTIVEMQ_LISTENERS, MQTT_LISTENERS, WILDCARD_HOSTS
from node.base.config.standalone import STANDARD_PORTS
from node.base.durable_files import write_durably
from node.base.tls.certificates import TlsFileError
from node.base.tls.directory import LOOPBACK_HOSTS, TlsDirectory
from node.cli.framework import failures

DEFAULT_PORT = 9400
NODES_MAX = 15
_PORT_OFFSETS = {"listen": 0, "peer_listen": 100, "metrics_listen": 200}
# A cluster also starts if the port of an optional listener is taken.
OPTIONAL_PORT_OFFSETS = {
    "http_listen": 80,
    "sqs_listen": 60,
    "kafka_listen": 40,
    "amqp_listen": 20,
    "redis_listen": 120,
    "stomp_listen": 140,
    "stomp_websocket_listen": 160,
    "openwire_listen": 180,
    "mqtt_listen": 220,
    "mqtt_websocket_listen": 240,
}
# ActiveMQ's standard ports are adjacent, so those of the next node cannot be one higher.
_STANDARD_PORT_STEPS = {f"{name}_listen": 10 for name in ACTIVEMQ_LISTENERS}
PORT_MAX = 65_535 - max(_PORT_OFFSETS.values()) - NODES_MAX
STANDBY_PORT_OFFSET = 1000
PROTOCOL_FLAGS = ("kafka", "amqp", "redis", "activemq", "mqtt")
_FEATURES = ("secure", *PROTOCOL_FLAGS, "standby", "encrypted")
_LAYOUT_FILE = "dev.json"


@dataclass(frozen=True, slots=True)
class DevLayout:
    """The node count and first client port, from which all addresses are derived."""

    nodes: int
    port: int
    secure: bool = False
    kafka: bool = False
    amqp: bool = False
    redis: bool = False
    activemq: bool = False
    mqtt: bool = False
    standby: bool = False
    encrypted: bool = False

    def of_standby(self) -> DevLayout:
        """Raises CommandFailed if the ports of the standby would be too high."""
        if (port := self.port + STANDBY_PORT_OFFSET) > PORT_MAX:
            raise _rejected(f"--standby needs a --port of at most {PORT_MAX - STANDBY_PORT_OFFSET}")
        return replace(self, port=port, standby=False)

    def disabled_listeners(self) -> list[str]:
        wanted = {"kafka": self.kafka, "amqp": self.amqp, "redis": self.redis}
        wanted |= dict.fromkeys(ACTIVEMQ_LISTENERS, self.activemq)
        wanted |= dict.fromkeys(MQTT_LISTENERS, self.mqtt)
        return [name for name, is_wanted in wanted.items() if not is_wanted]

    @property
    def node_ids(self) -> range:
        return range(1, self.nodes + 1)

    def ports(self, node_id: int) -> dict[str, int]:
        """Returns the ports of a node by setting name."""
        return {name: self.port + offset + node_id - 1 for name, offset in _PORT_OFFSETS.items()}

    def optional_port(self, setting: str, node_id: int) -> int:
        """Returns the preferred port of an optional listener. Nothing stored depends on it."""
        if setting in STANDARD_PORTS and self.port == DEFAULT_PORT:
            return STANDARD_PORTS[setting] + (node_id - 1) * _STANDARD_PORT_STEPS.get(setting, 1)
        port = self.port + OPTIONAL_PORT_OFFSETS[setting] + node_id - 1
        # PORT_MAX leaves no room for the highest offsets.
        return port if port <= 65_535 else self.port - OPTIONAL_PORT_OFFSETS[setting] + node_id - 1


@contextmanager
def locked_directory(path: Path | None) -> Iterator[Path]:
    """Creates and locks `path`, or a temporary directory that is deleted on exit."""
    with ExitStack() as stack:
        if path is None:
            path = Path(stack.enter_context(TemporaryDirectory(prefix="quorumq-dev-")))
        path = path.expanduser().absolute()
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDONLY)
        stack.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _rejected(f"{path} is in use by another `quorumq dev`") from None
        yield path


def resolve_layout(
    directory: Path, nodes: int | None, port: int | None, **features: bool
) -> DevLayout:
    """Returns the saved layout, or a new one. Raises CommandFailed if the options contradict it.

    Membership and peer addresses are replicated state, so a restart cannot change them. A cluster
    that was secured once stays so, because a forgotten option must not expose it.
    """
    path = directory / _LAYOUT_FILE
    if not path.exists():
        if (directory / "node-1").exists():
            raise _rejected(f"{directory} contains node data that `quorumq dev` did not create")
        return DevLayout(nodes or 1, port or DEFAULT_PORT, **features)
    try:
        fields = json.loads(path.read_bytes())
        enabled = {name: bool(features.get(name) or fields.get(name)) for name in _FEATURES}
        saved = DevLayout(int(fields["nodes"]), int(fields["port"]), **enabled)
    except ValueError, KeyError, TypeError, AttributeError:
        raise _rejected(f'{path} is not of the form {{"nodes": 3, "port": 9400}}') from None
    for option, given, stored in (("--nodes", nodes, saved.nodes), ("--port", port, saved.port)):
        if given not in (None, stored):
            raise _rejected(
                f"the cluster in {directory} was created with {option} {stored}, not {given};"
                f" omit {option}, or use another --data-dir"
            )
    return saved


def has_layout(directory: Path) -> bool:
    return (directory / _LAYOUT_FILE).exists()


def save_layout(directory: Path, layout: DevLayout) -> None:
    write_durably(directory / _LAYOUT_FILE, f"{json.dumps(asdict(layout))}\n".encode())


def tls_directory(directory: Path) -> TlsDirectory:
    return TlsDirectory(directory / "tls")


def key_file(directory: Path) -> Path:
    return directory / "encryption.key"


def prepare_certificates(directory: Path, layout: DevLayout, host: str) -> None:
    """Creates the CA and the root token once, and new node certificates at every start."""
    tls = tls_directory(directory)
    own_name = socket.gethostname() if host in WILDCARD_HOSTS else host.strip("[]")
    try:
        if not tls.ca_file.exists():
            tls.initialize({})
        for node_id in layout.node_ids:
            issue = tls.renew_node if node_id in tls.node_ids() else tls.issue_node
            issue(node_id, (*LOOPBACK_HOSTS, own_name))
    except (TlsFileError, ValueError) as error:
        raise _rejected(str(error)) from None


def _rejected(message: str) -> failures.CommandFailed:
    return failures.CommandFailed("CONFIG", message)
