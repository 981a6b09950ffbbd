"""`python -m node.cli.local`, which is `make cluster`: a cluster that keeps running.

With --control it is also driven by another program: commands come on standard input, one per line,
and each is answered with one JSON line on standard output. This is how bench/ and, through
`quorumq dev --control`, the libraries' test helpers start and kill nodes without importing node/.
The first line, when the cluster is ready, is the answer to `status`.

    status            {"ok": true, "servers": "...", "nodes": {"1": {"pid": ..., ...}, ...}}
    kill N · pause N · resume N
    stop N            SIGTERM; {"ok": true, "exit_code": 0}
    start N           returns at once
    ready N           returns when the node is ready
    wipe N            its data folder; the node must not run
    add               one more node; {"ok": true, "node_id": 4}
    call NAME JSON    a method of LocalCluster with keyword arguments; {"ok": true, "result": ...}
    close             end all nodes

The end of standard input is a `close`. At the end it says why: {"ok": true, "ends": "SIGTERM"}.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import signal
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
import uvloop

from cluster.tasks import TaskGroup
from node.cli.framework import failures, option
from node.cli.nodes.dev_definitions import DevDefinitions
from node.local_cluster import LocalCluster
from node.local_node import NodeEnded

# `status` reports these attributes of each LocalNode.
_STATUS_FIELDS = (
    *("pid", "client_endpoint", "metrics_endpoint", "http_url", "sqs_url", "kafka_endpoint"),
    *("amqp_url", "redis_url", "openwire_url", "stomp_endpoint", "stomp_websocket_url"),
    *("mqtt_url", "mqtt_websocket_url", "stomp_url"),
    *("amqp_endpoint", "redis_endpoint", "openwire_endpoint", "mqtt_endpoint"),
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@option.with_default("--nodes", type=click.IntRange(1, 15), default=3)
@click.option(
    "--base-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for data and logs. Default: a temporary directory, deleted on exit.",
)
@option.repeated("--set", "settings", metavar="NAME=VALUE", help="A setting for all nodes.")
@option.flag("--control", help="Read control commands from standard input.")
@option.flag("--secure", help="Require TLS and authentication.")
@option.flag("--http", help="Serve the HTTP API and the console on every node.")
@option.flag("--sqs", help="Serve the Amazon SQS API on every node.")
@option.flag("--kafka", help="Serve the Kafka protocol on every node.")
@option.flag("--amqp", help="Serve AMQP on every node.")
@option.flag("--redis", help="Serve Redis Streams and Pub/Sub on every node.")
@option.flag("--activemq", help="Serve OpenWire and STOMP on every node.")
@option.flag("--mqtt", help="Serve MQTT on every node.")
def command(
    nodes: int,
    base_dir: Path | None,
    settings: tuple[str, ...],
    control: bool,
    **features: Any,
) -> None:
    """Run a local cluster on free ports until interrupted."""
    parts = (setting.partition("=") for setting in settings)
    pairs = {name: value for name, _, value in parts}
    try:
        run({"nodes": nodes, "base_dir": base_dir, "settings": pairs, **features}, control=control)
    except KeyboardInterrupt:
        sys.exit(failures.INTERRUPTED)
    except failures.CommandFailed as error:
        failures.tell(error.reason, error.message)
        sys.exit(error.exit_code)


def run(
    options: Mapping[str, Any], *, control: bool, definitions: DevDefinitions | None = None
) -> None:
    """Runs a cluster with these arguments of LocalCluster until its end. Raises CommandFailed."""
    try:
        uvloop.run(_run(LocalCluster.from_options(options), control, definitions))
    except (NodeEnded, OSError, ValueError) as error:
        cause, _, last_words = str(error).partition("\n")
        print(last_words, file=sys.stderr)
        raise failures.CommandFailed("CLUSTER", cause) from error


async def _run(cluster: LocalCluster, control: bool, definitions: DevDefinitions | None) -> None:
    loop = asyncio.get_running_loop()
    signalled: asyncio.Future[signal.Signals] = loop.create_future()

    def on_signal(number: signal.Signals) -> None:
        if not signalled.done():
            signalled.set_result(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, on_signal, number)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it on purpose.
        loop.add_signal_handler(signal.SIGHUP, on_signal, signal.SIGHUP)
    async with cluster:
        if definitions is not None:
            await definitions.apply(list(cluster.nodes.values()))
        if control:
            async with TaskGroup("control") as tasks:
                serving = tasks.start(_serve_commands(cluster), name="commands")
                ends: list[asyncio.Future[Any]] = [serving, signalled]
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                why = signalled.result().name if signalled.done() else serving.result()
                tasks.cancel()
            print(json.dumps({"ok": True, "ends": why}), flush=True)
            return
        print(_welcome(cluster), flush=True)
        await signalled
        print("stopping", flush=True)
        await cluster.stop()


def _welcome(cluster: LocalCluster) -> str:
    scheme = "https" if cluster.secure else "http"
    first = cluster.nodes[1]
    addresses = {
        "Console": f"{first.http_url}/" if cluster.http else "",
        "SQS": first.sqs_url,
        "Kafka": cluster.kafka_bootstrap if first.kafka_endpoint else "",
        "AMQP": first.amqp_url,
        "Redis": first.redis_url,
        "JMS": cluster.jms_url,
        "STOMP": " ".join(url for url in (first.stomp_url, first.stomp_websocket_url) if url),
        "MQTT": " ".join(url for url in (first.mqtt_url, first.mqtt_websocket_url) if url),
    }
    lines = [
        f"A cluster of {len(cluster.nodes)} nodes is ready. Data and logs: {cluster.base_dir}",
        "",
        *(
            f"  node {node.node_id}  clients {node.client_endpoint}  metrics"
            f" {scheme}://{node.metrics_endpoint}/metrics  pid {node.pid}"
            for node in cluster.nodes.values()
        ),
        *(f"\n{protocol}: {address}" for protocol, address in addresses.items() if address),
        "",
        "Talk to it from another terminal:",
        "",
        f"  export QUORUMQ_SERVERS={cluster.servers}",
        *(f"  export {name}={value}" for name, value in cluster.client_environment.items()),
        "  . .venv/bin/activate",
        "  quorumq cluster status",
        "  quorumq topic create hello --partitions 6",
        "  ls | quorumq produce hello",
        "  quorumq read hello --from earliest",
        "",
        "Ctrl-C ends it.",
    ]
    return "\n".join(lines)


async def _serve_commands(cluster: LocalCluster) -> str:
    """Returns why there are no more commands."""
    reader = _standard_input()
    print(json.dumps({"ok": True, **_status(cluster)}), flush=True)
    while True:
        words = (await reader.readline()).decode().split(maxsplit=2)
        if not words:
            return "end of input"
        verb, *arguments = words
        if verb == "close":
            return "close"
        try:
            answer = {"ok": True, **await _execute(cluster, verb, arguments)}
        except Exception as error:  # One failed command must not end the cluster.
            answer = {"ok": False, "error": f"{type(error).__name__}: {error}"}
        print(json.dumps(answer, default=str), flush=True)


def _standard_input() -> asyncio.StreamReader:
    """Reads on a thread, because libuv aborts the process if it is to watch a file or /dev/null."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()

    def read() -> None:
        with contextlib.suppress(RuntimeError):  # The event loop has closed.
            try:
                while data := os.read(sys.stdin.fileno(), io.DEFAULT_BUFFER_SIZE):
                    loop.call_soon_threadsafe(reader.feed_data, data)
            finally:
                loop.call_soon_threadsafe(reader.feed_eof)

    threading.Thread(target=read, name="standard input", daemon=True).start()
    return reader


async def _execute(cluster: LocalCluster, verb: str, rest: list[str]) -> dict[str, Any]:
    if verb == "status":
        return _status(cluster)
    if verb == "add":
        return {"node_id": await cluster.add_node()}
    if verb == "call":
        name, arguments = rest
        result = getattr(cluster, name)(**json.loads(arguments))
        return {"result": await result if asyncio.iscoroutine(result) else result}
    node_id = int(rest[0])
    if verb in ("kill", "pause", "resume", "wipe"):
        getattr(cluster, verb)(node_id)
    elif verb == "stop":
        return {"exit_code": await cluster.stop_node(node_id)}
    elif verb == "start":
        cluster.nodes[node_id].start()
    elif verb == "ready":
        await cluster.wait_ready([node_id])
    else:
        raise ValueError(f"there is no command {verb}")
    return {}


def _status(cluster: LocalCluster) -> dict[str, Any]:
    nodes = {
        str(node.node_id): {
            **{name: getattr(node, name) for name in _STATUS_FIELDS},
            "running": node.is_running,
            "data_dir": str(node.data_dir),
            "log": str(node.log_path),
        }
        for node in cluster.nodes.values()
    }
    return {
        "servers": cluster.servers,
        "client_options": cluster.client_options,
        "client_environment": cluster.client_environment,
        "kafka_bootstrap": cluster.kafka_bootstrap,
        "jms_url": cluster.jms_url,
        "base_dir": str(cluster.base_dir),
        "nodes": nodes,
    }


if __name__ == "__main__":
    command()
