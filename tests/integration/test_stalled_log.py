"""A real node whose log goes to a pipe that nobody reads."""

import asyncio
import json
import os
import subprocess
from contextlib import suppress

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect

pytestmark = pytest.mark.longer


def fill(descriptor):
    with suppress(BlockingIOError):
        while True:
            os.write(descriptor, b"\n")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("workers", "stalled"),
    [(2, "log"), (1, "audit_file")],
)
async def test_a_node_serves_and_stops_and_reports_its_lost_audit_entries(
    tmp_path, workers, stalled
):
    pipe, audit = tmp_path / "pipe", tmp_path / "audit"
    os.mkfifo(pipe)
    descriptor = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    fill(descriptor)
    settings = {"audit_file": pipe}
    async with LocalCluster(
        1, base_dir=tmp_path / "c", workers=workers, settings=settings
    ) as cluster:
        node = cluster.nodes[1]
        if stalled == "log":
            await cluster.stop_node(1)
            spawn = node._spawn
            with pipe.open("wb") as log:
                node._spawn = lambda environment, _: spawn(environment, log)
                await cluster.restart(1)
            del node._spawn
        async with asyncio.timeout(60), connect(cluster.servers) as client:
            await client.admin.create_topic("orders", partitions=2)
            await client.send("orders", b"order")
        assert await node.stop(timeout_s=60) == 0

        node.settings["audit_file"] = audit
        await cluster.restart(1)
        await cluster.stop_node(1)
    os.close(descriptor)
    assert '"operation": "AuditGap"' in audit.read_text()


async def test_a_node_serves_before_the_reader_of_its_audit_pipe_has_started(tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    async with (
        LocalCluster(1, base_dir=tmp_path / "c", settings={"audit_file": pipe}) as cluster,
        asyncio.timeout(60),
        connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("orders")
        await client.send("orders", b"order")
        reader = await asyncio.create_subprocess_exec("head", "-n1", pipe, stdout=subprocess.PIPE)
        entry, _ = await reader.communicate()
    assert json.loads(entry)["operation"] == "CreateTopic"
