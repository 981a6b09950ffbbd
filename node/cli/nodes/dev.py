"""`quorumq dev` runs a development cluster on fixed ports, or one for tests on free ports."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import json
import os
import shlex
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import click
import uvloop
from click.core import ParameterSource

from cluster.addresses import is_loopback, split_host_port
from cluster.tasks import TaskGroup
from node.base import config, startup
from node.base.config.open_ports import check_open_ports
from node.base.config.sources import read_settings
from node.base.config.standalone import STANDARD_PORTS
from node.base.config.values import ValueRefused, parse_endpoint
from node.base.encryption.key_file import create_key_file
from node.base.system_calls import port_lock
from node.cli import local
from node.cli.framework import failures, option
from node.cli.framework.session import pairs_option, parse_pairs
from node.cli.framework.standard_streams import OutputClosed
from node.cli.nodes import dev_directory
from node.cli.nodes.dev_definitions import DevDefinitions
from node.cli.nodes.dev_directory import (
    DEFAULT_PORT,
    NODES_MAX,
    OPTIONAL_PORT_OFFSETS,
    PORT_MAX,
    PROTOCOL_FLAGS,
    STANDBY_PORT_OFFSET,
    DevLayout,
)
from node.cli.nodes.dev_standby import DevStandby
from node.local_cluster import STOP_TIMEOUT_S
from node.local_node import LocalNode, NodeEnded, failover_url, free_ports, is_free

_READY_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.2
_CLIENT_VARIABLES = {"QUORUMQ_CA_FILE": "tls_ca_file", "QUORUMQ_TOKEN_FILE": "auth_root_token_file"}
_AUTH_CHOICES = (
    "To require logins, add --secure. To give everybody who can reach the nodes full access, add"
    " --set auth_mode=disabled"
)
_NODE_ENVIRONMENT = {
    "QUORUMQ_CONFIG": "",
    # Otherwise a node.py or cluster.py in the working directory would shadow the server's packages.
    "PYTHONSAFEPATH": "1",
}


def _parse_host(_context: click.Context, _option: click.Parameter, text: str) -> str:
    """Returns the host as it is written in front of a port."""
    name = text.strip().strip("[]")
    host = f"[{name}]" if ":" in name else name
    try:
        parse_endpoint(f"{host}:{DEFAULT_PORT}")
        (family, *_, address), *_ = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)
        with socket.socket(family) as probe:
            probe.bind(address)
    except ValueRefused, OSError, UnicodeError:
        raise click.BadParameter(f"{text!r} is not an address of this machine") from None
    return host


@click.command("dev")
@click.option(
    "--nodes",
    type=click.IntRange(1, NODES_MAX),
    help="Number of nodes. Default: 1, or the number saved in --data-dir.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for data and logs. Default: a temporary directory, deleted on exit.",
)
@click.option(
    "--port",
    type=click.IntRange(1024, PORT_MAX),
    help="First client port. SQS ports are 60 higher, console ports 80, peer ports 100 and metrics"
    f" ports 200. Default: {DEFAULT_PORT}, or the port saved in --data-dir.",
)
@click.option(
    "--host",
    default="127.0.0.1",
    metavar="ADDRESS",
    callback=_parse_host,
    help="Listen for clients on this address, or with 0.0.0.0 on all. Beyond loopback, it needs"
    " --secure or --set auth_mode=disabled. Default: 127.0.0.1.",
)
@option.flag(
    "--secure",
    help="Require TLS and authentication, with a new CA and root token. Saved in --data-dir.",
)
@option.flag(
    "--encrypted",
    help="Encrypt the nodes' data, with a new key in encryption.key. Saved in --data-dir.",
)
@option.flag("--all", "all_protocols", help="Serve every protocol. Saved in --data-dir.")
@option.flag(
    "--kafka",
    help=f"Serve Kafka clients, from port {STANDARD_PORTS['kafka_listen']} on, or from 40 above"
    " another --port. Saved in --data-dir.",
)
@option.flag(
    "--amqp",
    help=f"Serve AMQP clients, from port {STANDARD_PORTS['amqp_listen']} on, or from 20 above"
    " another --port. Saved in --data-dir.",
)
@option.flag(
    "--redis",
    help=f"Serve Redis clients, from port {STANDARD_PORTS['redis_listen']} on, or from 120"
    " above another --port. Saved in --data-dir.",
)
@option.flag(
    "--activemq",
    help=f"Serve JMS clients on port {STANDARD_PORTS['openwire_listen']}, STOMP on"
    f" {STANDARD_PORTS['stomp_listen']} and STOMP over WebSocket on"
    f" {STANDARD_PORTS['stomp_websocket_listen']}, and 10 higher on each further node; or from 180,"
    " 140 and 160 above another --port. Saved in --data-dir.",
)
@option.flag(
    "--mqtt",
    help=f"Serve MQTT on ports from {STANDARD_PORTS['mqtt_listen']}, and over WebSocket from"
    f" {STANDARD_PORTS['mqtt_websocket_listen']}; or from 220 and 240 above another --port. Saved"
    " in --data-dir.",
)
@option.flag(
    "--standby",
    help=f"Also run a second cluster that mirrors the first, on ports {STANDBY_PORT_OFFSET} higher,"
    " to rehearse a failover. Saved in --data-dir.",
)
@click.option(
    "--definitions",
    type=click.File("rb"),
    help="Apply this file before reporting readiness, as `quorumq definitions apply` does.",
)
@pairs_option("--set", "settings", help="Override a setting on all nodes. Can be repeated.")
@option.flag(
    "--control",
    help="Run a temporary cluster on free ports for the tests of a program. Print its addresses as"
    " one line of JSON, and end when standard input closes.",
)
@click.option("--options", type=json.loads, default="{}", hidden=True)  # for the pytest fixtures
def command(
    nodes: int | None,
    data_dir: Path | None,
    port: int | None,
    host: str,
    all_protocols: bool,
    definitions: BinaryIO | None,
    settings: tuple[str, ...],
    control: bool,
    options: dict[str, Any],
    **features: bool,
) -> None:
    """Run a development cluster until interrupted.

    On the default ports, other commands and quorumq.connect() need no address.

    To test failover, kill a node by its process id. The other nodes keep running, and sending
    SIGUSR1 to this command restarts the node.
    """
    overrides = dict(parse_pairs(settings, option="--set"))
    if all_protocols:
        features |= dict.fromkeys(PROTOCOL_FLAGS, True)
    source = None if definitions is None else DevDefinitions(definitions)
    if control:
        _refuse_with_control("data_dir", "port", "host", "standby")
        del features["standby"]
        flags = {"nodes": nodes or 1, "settings": overrides, "environment": _NODE_ENVIRONMENT}
        features |= {"http": all_protocols, "sqs": all_protocols}
        local.run(flags | features | options, control=True, definitions=source)
        return
    try:
        with dev_directory.locked_directory(data_dir) as directory:
            layout = dev_directory.resolve_layout(
                directory,
                nodes,
                port,
                **features,
            )
            for name in layout.disabled_listeners():
                overrides.setdefault(f"{name}_listen", "")
            with contextlib.ExitStack() as stack:
                members = stack.enter_context(_prepared_nodes(directory, layout, host, overrides))
                standby = None
                if layout.standby:
                    standby_dir = directory / "standby"
                    standby_layout = layout.of_standby()
                    standby_nodes = stack.enter_context(
                        _prepared_nodes(standby_dir, standby_layout, host, overrides)
                    )
                    standby = DevStandby(standby_dir, standby_layout, standby_nodes, members)
                dev_directory.save_layout(directory, layout)
                supervisor = DevSupervisor(members, standby, source, is_temporary=data_dir is None)
                uvloop.run(supervisor.run())
    except OSError as error:
        raise _cluster_failure(f"cannot run the cluster: {error}", []) from error


def _refuse_with_control(*names: str) -> None:
    context = click.get_current_context()
    for name in names:
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"--control cannot be combined with {config.flag_of(name)}")


@contextlib.contextmanager
def _prepared_nodes(
    directory: Path, layout: DevLayout, host: str, overrides: dict[str, str]
) -> Iterator[list[LocalNode]]:
    """Yields the nodes of one cluster, with their ports reserved and their certificates issued."""
    nodes = [_define_node(directory, layout, host, i, overrides) for i in layout.node_ids]
    with _reserved_ports(layout, host, nodes):
        directory.mkdir(exist_ok=True)
        if layout.secure:
            dev_directory.prepare_certificates(directory, layout, host)
        if layout.encrypted and not dev_directory.key_file(directory).exists():
            create_key_file(dev_directory.key_file(directory))
        yield nodes


def _define_node(
    directory: Path, layout: DevLayout, host: str, node_id: int, overrides: dict[str, str]
) -> LocalNode:
    ports = layout.ports(node_id)
    addresses = {name: f"{_host_of(name, host)}:{port}" for name, port in ports.items()}
    advertised_host = config.ANY_HOST if host in config.WILDCARD_HOSTS else host
    peers = (f"{i}=127.0.0.1:{layout.ports(i)['peer_listen']}" for i in layout.node_ids)
    managed = {
        **addresses,
        "advertise": f"{advertised_host}:{ports['listen']}",
        "peer_advertise": addresses["peer_listen"],
        "peers": ",".join(peers),
        "node_id": node_id,
        "data_dir": directory / f"node-{node_id}",
    }
    for name in overrides:
        if name in managed:
            raise click.UsageError(f"--set cannot change {name}; use `quorumq serve` for that")
        if all(setting.name != name for setting in config.SETTINGS):
            raise click.UsageError(f"there is no setting {name!r}")
    for name in OPTIONAL_PORT_OFFSETS:
        if overrides.get(name) and (layout.nodes > 1 or layout.standby):
            raise click.UsageError(f"--set {name}=ADDRESS needs a single node; use --port instead")
    secured = dev_directory.tls_directory(directory).node_settings(node_id) if layout.secure else {}
    keys = {"encryption_key_file": dev_directory.key_file(directory)} if layout.encrypted else {}
    settings = {**secured, **keys, **overrides, **managed}
    try:
        has_auth_mode = "auth_mode" in read_settings(settings, os.environ, None)
        check_open_ports(config.load(settings), has_auth_mode=has_auth_mode, choices=_AUTH_CHOICES)
    except config.ConfigError as error:
        raise failures.CommandFailed("CONFIG", str(error)) from None
    return LocalNode(
        node_id=node_id, base_dir=directory, settings=settings, environment=_NODE_ENVIRONMENT
    )


def _host_of(setting: str, host: str) -> str:
    """Peers stay on loopback, because their addresses are stored and only they need them."""
    return "127.0.0.1" if setting == "peer_listen" else host


@contextlib.contextmanager
def _reserved_ports(layout: DevLayout, host: str, nodes: list[LocalNode]) -> Iterator[None]:
    """Checks that the ports are free, and keeps other `quorumq dev` processes from using them.

    Otherwise a second cluster could start on the ports of a killed node, and clients would reach
    either cluster. Each optional listener that the settings do not mention is given a port.
    """
    with contextlib.ExitStack() as locks:
        for node_id in layout.node_ids:
            for setting, port in layout.ports(node_id).items():
                own_host = _host_of(setting, host)
                if owner := _reserve(own_host, port, locks):
                    raise startup.PortInUse(
                        f"{own_host}:{port} is in use by {owner}; stop it, or start a new cluster"
                        " with --port"
                    )
        for setting, node in itertools.product(OPTIONAL_PORT_OFFSETS, nodes):
            if setting not in node.settings:
                port = layout.optional_port(setting, node.node_id)
                while _reserve(host, port, locks):
                    (port,) = free_ports(1)
                node.settings[setting] = f"{host}:{port}"
        yield


def _reserve(host: str, port: int, locks: contextlib.ExitStack) -> str:
    """Returns who uses the port, or an empty string if it is now reserved."""
    with contextlib.ExitStack() as attempt:
        try:
            attempt.enter_context(port_lock(port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return "another `quorumq dev`"
        if not is_free(port, host):
            return "another process"
        locks.push(attempt.pop_all())
    return ""


class DevSupervisor:
    """Starts the nodes, reports their exits, and stops them on a signal.

    If this process is killed, the nodes end too (see node/server/workers/parent.py).
    """

    def __init__(
        self,
        nodes: list[LocalNode],
        standby: DevStandby | None,
        definitions: DevDefinitions | None = None,
        *,
        is_temporary: bool,
    ) -> None:
        self._nodes = nodes
        self._standby = standby
        self._definitions = definitions
        self._all = nodes + (standby.nodes if standby else [])
        self._is_temporary = is_temporary
        self._exited: list[LocalNode] = []
        self._stopping = asyncio.Event()

    async def run(self) -> None:
        """Raises CommandFailed if a node fails to start or all nodes exit."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._request_stop)
        loop.add_signal_handler(signal.SIGTERM, self._request_stop)
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it on purpose.
            loop.add_signal_handler(signal.SIGHUP, self._request_stop)
        loop.add_signal_handler(signal.SIGUSR1, self._restart_exited)
        try:
            for node in self._all:
                node.start()
            async with TaskGroup("dev") as tasks:
                tasks.start(self._monitor(), name="monitor")
                await self._stopping.wait()
                tasks.cancel()
            _report("Stopping.")
            for node in self._all:
                node.terminate()
            with contextlib.suppress(TimeoutError):
                for node in self._all:
                    await node.wait_ended(timeout_s=STOP_TIMEOUT_S)
        finally:
            self._kill_all()

    def _request_stop(self) -> None:
        if self._stopping.is_set():
            self._kill_all()
        self._stopping.set()

    def _kill_all(self) -> None:
        for node in self._all:
            node.kill()

    def _restart_exited(self) -> None:
        for node in self._all:
            if not node.is_running and not self._stopping.is_set():
                node.start()
                _report(f"{self._label(node)} restarted with pid {node.pid}.")
        self._exited.clear()

    async def _monitor(self) -> None:
        await self._wait_ready()
        if self._definitions is not None:
            await self._definitions.apply(self._nodes)
        if self._standby is not None:
            await self._standby.create_mirror()
        _report(self._banner())
        while any(node.is_running for node in self._all):
            for node in self._all:
                if not node.is_running and node not in self._exited:
                    self._exited.append(node)
                    _report(f"{self._label(node)} exited; see {node.log_path}. {_remedy(node)}")
            await asyncio.sleep(_POLL_INTERVAL_S)
        raise _cluster_failure("all nodes have exited", self._all)

    async def _wait_ready(self) -> None:
        try:
            # Waiting concurrently detects a failed node while the others still wait for a quorum.
            async with asyncio.timeout(_READY_TIMEOUT_S), TaskGroup("startup") as tasks:
                for node in self._all:
                    tasks.start(self._wait_ready_or_removed(node), name=str(node.node_id))
        except NodeEnded as error:
            exited = [node for node in self._all if not node.is_running]
            raise _cluster_failure(str(error), exited) from error
        except TimeoutError as error:
            message = f"the cluster was not ready after {_READY_TIMEOUT_S:.0f} s"
            raise _cluster_failure(message, self._all) from error

    async def _wait_ready_or_removed(self, node: LocalNode) -> None:
        """A cluster starts without a node that was removed in an earlier run. Raises NodeEnded."""
        try:
            await node.wait_ready()
        except NodeEnded:
            others = [one for one in self._nodes if one is not node]
            if not (_is_no_member(node) and any(one.is_running for one in others)):
                raise
            self._nodes = others  # The banner lists these.

    def _label(self, node: LocalNode) -> str:
        is_standby = self._standby is not None and node in self._standby.nodes
        return f"{'Standby node' if is_standby else 'Node'} {node.node_id}"

    def _banner(self) -> str:
        first = self._nodes[0]
        lifetime = " (deleted on exit; use --data-dir to keep data)" if self._is_temporary else ""
        scheme = "https" if first.settings.get("tls_cert_file") else "http"
        lines = [
            f"quorumq is ready. Data and logs: {first.data_dir.parent}{lifetime}\n",
            *(
                f"  node {node.node_id}  clients {node.client_endpoint}  metrics"
                f" {scheme}://{node.metrics_endpoint}/metrics  pid {node.pid}"
                for node in self._nodes
            ),
            *self._exposure_lines(),
            *self._console_lines(),
            *self._sqs_lines(),
            *self._kafka_lines(),
            *self._url_lines("AMQP", [node.amqp_url for node in self._nodes]),
            *self._url_lines("Redis", [node.redis_url for node in self._nodes]),
            *self._url_lines("JMS", [failover_url(self._nodes)]),
            *self._url_lines(
                "STOMP",
                [f"{node.stomp_url}  {node.stomp_websocket_url}".strip() for node in self._nodes],
            ),
            *self._url_lines(
                "MQTT",
                [f"{node.mqtt_url}  {node.mqtt_websocket_url}".strip() for node in self._nodes],
            ),
            "\nIn another terminal:\n",
        ]
        if first.client_endpoint != f"127.0.0.1:{DEFAULT_PORT}" or os.getenv("QUORUMQ_SERVERS"):
            servers = ",".join(node.client_endpoint for node in self._nodes)
            lines.append(f"  export QUORUMQ_SERVERS={servers}")
        for variable, setting in _CLIENT_VARIABLES.items():
            if path := first.settings.get(setting):
                lines.append(f"  export {variable}={shlex.quote(str(path))}")
        lines += [
            "  quorumq topic create hello",
            "  echo world | quorumq produce hello",
            "  quorumq read hello",
            *(self._standby.banner_lines() if self._standby else ()),
            "\nPress Ctrl-C to stop.",
        ]
        return "\n".join(lines)

    def _exposure_lines(self) -> Iterator[str]:
        settings = self._nodes[0].settings
        listen = str(settings["listen"])
        if is_loopback(listen):
            return
        host, _ = split_host_port(listen)
        yield f"\nAll ports for clients listen on {host}."
        if settings.get("auth_mode") != "required":
            yield "They are unprotected: anyone who reaches them can read and delete all data."

    def _console_lines(self) -> Iterator[str]:
        first, *others = self._nodes
        if first.http_url:
            yield f"\nConsole: {first.http_url}/"
            yield from (f"         {node.http_url}/" for node in others)
            if token_file := first.settings.get("auth_root_token_file"):
                yield f"Log in with the token in {token_file}"

    def _sqs_lines(self) -> Iterator[str]:
        first, *others = self._nodes
        if not first.sqs_url:
            return
        yield f"\nAmazon SQS API: {first.sqs_url}"
        yield from (f"                {node.sqs_url}" for node in others)
        yield "For AWS SDKs and the AWS CLI:\n"
        region = first.settings.get("sqs_region", config.default_of("sqs_region"))
        yield f"  AWS_ENDPOINT_URL_SQS={first.sqs_url}"
        yield f"  AWS_ENDPOINT_URL_SNS={first.sqs_url}"
        yield f"  AWS_REGION={region} AWS_DEFAULT_REGION={region}"
        if ca_file := first.settings.get("tls_ca_file"):
            yield f"  AWS_CA_BUNDLE={shlex.quote(str(ca_file))}"
        if first.settings.get("auth_mode") == "required":
            yield "\nCreate their credentials with: quorumq token create USER --access-key"
        else:
            yield "  AWS_ACCESS_KEY_ID=dummy AWS_SECRET_ACCESS_KEY=dummy"

    def _kafka_lines(self) -> Iterator[str]:
        first = self._nodes[0]
        if not first.kafka_endpoint:
            return
        yield "\nFor Kafka clients:\n"
        yield f"  bootstrap.servers={','.join(node.kafka_endpoint for node in self._nodes)}"
        ca_file = first.settings.get("tls_ca_file")
        if first.settings.get("auth_mode") == "required":
            yield f"  security.protocol={'SASL_SSL' if ca_file else 'SASL_PLAINTEXT'}"
            yield "  sasl.mechanism=PLAIN"
        elif ca_file:
            yield "  security.protocol=SSL"
        if ca_file:
            yield f"  ssl.ca.location={ca_file}"
        if token_file := first.settings.get("auth_root_token_file"):
            yield f"\nLog in as a user, or as :token with the password in {token_file}"

    def _url_lines(self, protocol: str, urls: list[str]) -> Iterator[str]:
        first = self._nodes[0]
        if not urls[0]:
            return
        yield f"\nFor {protocol} clients:\n"
        yield from (f"  {url}" for url in urls if url)
        if ca_file := first.settings.get("tls_ca_file"):
            yield f"\nTrust the CA in {ca_file}"
        if token_file := first.settings.get("auth_root_token_file"):
            yield f"Log in as a user, or as :token with the password in {token_file}"


def _report(text: str) -> None:
    # A script may read the banner and close the pipe, which must not stop the cluster.
    with contextlib.suppress(OutputClosed):
        print(text, flush=True)


def _is_no_member(node: LocalNode) -> bool:
    return node.exit_code == startup.WrongDataFolder.exit_code


def _remedy(node: LocalNode) -> str:
    restart = f"kill -USR1 {os.getpid()}"
    if not _is_no_member(node):
        return f"To restart it: {restart}"
    return (
        "It is no longer a member of the cluster, and cannot restart with its data. To add it as a"
        f" new, empty node: rm -r {shlex.quote(str(node.data_dir))} && {restart}"
    )


def _cluster_failure(message: str, nodes: list[LocalNode]) -> failures.CommandFailed:
    """Prints the last log lines of `nodes`, which may be deleted next, and returns the error."""
    for node in nodes:
        print(node.last_words(), file=sys.stderr)
    return failures.CommandFailed("CLUSTER", message)
