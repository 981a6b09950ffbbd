"""The example of docs/protocols/grpc.md on real nodes, with freshly generated Go stubs."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.v1.admin_pb2 import SubscriptionPartition
from tests.integration.metrics import metrics
from tests.integration.watching import until_none
from tests.languages.quick_start import running, succeeds
from tests.languages.refusing_server import refusing_server
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.language("go"), pytest.mark.timeout(300)]

EXAMPLE = ROOT / "clients/examples/go"
GO_MODULE = "quorumq.io/proto"
PATH_WITH_BUF = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
# The program is at work, and far from its end.
SENT_RECORDS = 20_000  # of 300,000
SETTLED_RECORDS = 3_000  # of 30,000
PROGRAM_S_MAX = 120.0  # its own deadline


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def built_example() -> None:
    shutil.rmtree(EXAMPLE / "gen", ignore_errors=True)  # A deleted message must leave no code.
    await succeeds(["go", "generate"], EXAMPLE, PATH=PATH_WITH_BUF)
    await succeeds(["go", "build", "-o", "gen/", "."], EXAMPLE)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("built_example")
async def test_an_example_goes_on_when_the_node_that_it_talks_to_and_that_leads_is_killed(
    cluster: LocalCluster,
) -> None:
    """Once while it sends, and once while it consumes."""
    async with running(["gen/orders"], EXAMPLE, QUORUMQ_SERVERS=cluster.servers) as process:
        await until_counted(cluster, process, "produce_records", SENT_RECORDS)
        await kill_its_node(cluster, topics="orders-go")
        await until_counted(cluster, process, "acknowledged_records", SETTLED_RECORDS)
        redelivered = await counted(cluster, "redelivered_records")
        redelivered[await kill_its_node(cluster, topics="bills-go")] = 0
        output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    sending, _, consuming = output.partition("every record is there exactly once and in order")
    assert "going on after" in sending  # the kill came in time to be noticed
    assert "going on after" in consuming
    assert "every record is settled, one after a retry and one as a dead letter" in consuming
    redelivered_now = await counted(cluster, "redelivered_records")
    assert sum(redelivered_now.values()) == sum(redelivered.values()) + 1  # after the retry
    await check_bills(cluster)


async def until_counted(
    cluster: LocalCluster, process: asyncio.subprocess.Process, counter: str, records: int
) -> None:
    """Until the nodes have counted so many more, or the program has ended."""
    before = sum((await counted(cluster, counter)).values())

    async def is_before() -> bool:
        now = sum((await counted(cluster, counter)).values())
        return process.returncode is None and now < before + records

    await until_none(is_before, within_s=PROGRAM_S_MAX)


async def counted(cluster: LocalCluster, counter: str) -> dict[int, float]:
    """By each node since it started."""
    return {
        node_id: (await metrics(node))[f"quorumq_{counter}_total"]
        for node_id, node in cluster.nodes.items()
    }


async def kill_its_node(cluster: LocalCluster, *, topics: str) -> int:
    """The node that has the program's stream and leads a partition of its topic. It comes back."""
    node_id = await serving(cluster)
    await lead_there(cluster, node_id, topics=topics)
    cluster.kill(node_id)
    await cluster.restart(node_id)
    return node_id


async def check_bills(cluster: LocalCluster) -> None:
    """What became of them, as the nodes tell it."""
    async with await connect(cluster.servers) as client:
        (topic,) = await client.admin.list_topics(prefix="bills-go")
        (unpaid,) = await client.admin.list_topics(prefix="unpaid-bills-go")

        async def unsettled() -> list[SubscriptionPartition]:
            told = await client.admin.describe_subscription(topic.name, "payment")
            return [
                partition
                for partition in told.partitions
                if partition.backlog_records
                or partition.leased_records
                or partition.dead_lettering_records
            ]

        await until_none(unsettled)  # a dead letter is settled when it is in its topic
        dead_letters = [record async for record in client.reader(unpaid.name, follow=False)]
    (letter,) = dead_letters
    assert (letter.key, letter.value) == (b"customer-2", b"250")
    headers = {header.name: header.value for header in letter.headers}
    assert headers["quorumq-dead-letter-reason"] == "there is no such account"


async def serving(cluster: LocalCluster) -> int:
    """The node that has the program's stream: there are no other calls."""
    calls = {
        node_id: (await metrics(node))["quorumq_calls"] for node_id, node in cluster.nodes.items()
    }
    return max(calls, key=lambda node_id: calls[node_id])


async def lead_there(cluster: LocalCluster, node_id: int, *, topics: str) -> None:
    """Let this node lead a partition of the topic whose name begins so, unless it does."""
    async with await connect(cluster.servers) as client:
        (topic,) = await client.admin.list_topics(prefix=topics)
        (metadata,) = (await client.admin.metadata(topic.name)).topics
        if node_id not in [partition.leader.node_id for partition in metadata.partitions]:
            await client.admin.transfer_leader(topic.name, 0, to_node_id=node_id)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("built_example")
async def test_the_tests_of_an_example_pass(cluster: LocalCluster) -> None:
    async with refusing_server() as refusing:
        environment = {"QUORUMQ_SERVERS": cluster.servers, "REFUSING_SERVER": refusing}
        await succeeds(["go", "test", "-count=1", "-vet=off", "."], EXAMPLE, **environment)


@pytest.mark.exhaustive
async def test_the_go_packages_of_all_protos_can_be_imported(tmp_path: Path) -> None:
    """As they name themselves, without the prefix that the example gives them."""
    plugins = [
        {"local": ["go", "tool", name], "out": str(tmp_path), "opt": f"module={GO_MODULE}"}
        for name in ("protoc-gen-go", "protoc-gen-go-grpc")
    ]
    template = tmp_path / "buf.gen.json"
    template.write_text(json.dumps({"version": "v2", "plugins": plugins}))
    command = ["buf", "generate", str(ROOT / "proto"), "--template", str(template)]
    await succeeds(command, EXAMPLE, PATH=PATH_WITH_BUF)
    module = (EXAMPLE / "go.mod").read_text()
    (tmp_path / "go.mod").write_text(re.sub("^module .*", f"module {GO_MODULE}", module))
    shutil.copy(EXAMPLE / "go.sum", tmp_path)
    await succeeds(["go", "build", "./quorumq/v1", "./cluster/v1", "./node/v1"], tmp_path)
