"""The second cluster of `quorumq dev --standby`, which mirrors the first."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

from node.cli.framework.session import failed
from node.cli.nodes import dev_directory
from node.cli.nodes.dev_directory import DevLayout
from node.local_node import LocalNode, failover_url
from quorumq import Client, QuorumqError
from quorumq.client import connect_with, security_for
from quorumq.secret_files import read_secret, read_text
from quorumq.security_options import ConnectOptions

_MIRROR = "standby"
_CONNECT_S = 30.0


@dataclass(frozen=True, slots=True)
class DevStandby:
    """Holds the nodes of the standby, and those of its source."""

    directory: Path
    layout: DevLayout
    nodes: list[LocalNode]
    source: list[LocalNode]

    async def create_mirror(self) -> None:
        """Does so only once, because a rehearsal may end the mirror. Raises CommandFailed."""
        if dev_directory.has_layout(self.directory):
            return
        theirs = _files(self.source[0])
        ca_file = theirs.get("ca_file")
        token_file = theirs.get("token_file")
        try:
            async with connect_as_root(self.nodes) as client:
                await client.mirrors.create_mirror(
                    _MIRROR,
                    f"quorumq://{_servers(self.source)}",
                    include_security=True,
                    tls=bool(ca_file),
                    ca_pem=read_text("tls_ca_file", ca_file) if ca_file else "",
                    token=read_secret("auth_root_token_file", token_file) if token_file else "",
                )
        except QuorumqError as error:
            raise failed(error, changes=False) from error
        dev_directory.save_layout(self.directory, self.layout)

    def banner_lines(self) -> Iterator[str]:
        yield "\nA standby cluster mirrors this one:\n"
        for node in self.nodes:
            console = f"  console {node.http_url}/" if node.http_url else ""
            addresses = f"clients {node.client_endpoint}{console}"
            yield f"  standby node {node.node_id}  {addresses}  pid {node.pid}"
        yield from _protocol_lines(self.nodes)
        files = _files(self.nodes[0]).items()
        flags = [part for name, path in files for part in (f"--{name.replace('_', '-')}", path)]
        there = shlex.join(["quorumq", "--server", _servers(self.nodes), *flags])
        yield "\nTo fail over:\n"
        yield f"  {there} mirror status {_MIRROR}"
        yield f"  {there} mirror promote {_MIRROR} --yes"
        yield "\nOr, to lose the first cluster:\n"
        yield f"  kill -KILL {' '.join(str(node.pid) for node in self.source)}"
        yield f"  {there} mirror promote {_MIRROR} --force --yes"


def connect_as_root(nodes: list[LocalNode]) -> AbstractAsyncContextManager[Client]:
    endpoints = [node.client_endpoint for node in nodes]
    files = _files(nodes[0])
    options = ConnectOptions(ca_file=files.get("ca_file"), token_file=files.get("token_file"))
    return connect_with(endpoints, security_for(endpoints, options), timeout_s=_CONNECT_S)


def _protocol_lines(nodes: list[LocalNode]) -> Iterator[str]:
    addresses = {
        "SQS": [node.sqs_url for node in nodes],
        "Kafka": [",".join(filter(None, (node.kafka_endpoint for node in nodes)))],
        "AMQP": [node.amqp_url for node in nodes],
        "Redis": [node.redis_url for node in nodes],
        "JMS": [failover_url(nodes)],
        "STOMP": [url for node in nodes for url in (node.stomp_url, node.stomp_websocket_url)],
        "MQTT": [url for node in nodes for url in (node.mqtt_url, node.mqtt_websocket_url)],
    }
    for protocol, urls in addresses.items():
        if any(urls):
            yield f"  standby {protocol:<6}  {'  '.join(filter(None, urls))}"


def _servers(nodes: list[LocalNode]) -> str:
    return ",".join(node.client_endpoint for node in nodes)


def _files(node: LocalNode) -> dict[str, str]:
    """Returns the options with which a client logs in as root."""
    settings = {"ca_file": "tls_ca_file", "token_file": "auth_root_token_file"}
    return {name: str(path) for name, key in settings.items() if (path := node.settings.get(key))}
