"""Runs Kafka's console tools on a tiered topic."""

from __future__ import annotations

import pytest_asyncio

from node.local_cluster import LocalCluster
from tests.kafka.waiting import until


@pytest_asyncio.fixture(loop_scope="session")
async def bootstrap(tmp_path):
    async with LocalCluster(1, kafka=True, settings={"remote_store": str(tmp_path)}) as cluster:
        yield cluster.kafka_bootstrap


def test_the_tools_tier_a_topic_and_find_its_parts(java, bootstrap) -> None:
    def run(tool, arguments, text=""):
        return java.run(tool, bootstrap, f"--topic t {arguments}", text)

    def offset(which):
        return run("get-offsets", f"--time {which}").removeprefix("t:0:").strip()

    run("topics", "--create --config remote.storage.enable=true --config local.retention.ms=500")
    run("console-producer", "", "one\ntwo\n")
    run("console-producer", "", "three\n")  # The last batch always stays local.
    until(lambda: offset("latest-tiered") == "1")
    assert [offset(which) for which in ("earliest", "earliest-local")] == ["0", "2"]
    assert offset("earliest-pending-upload") == "2"
    assert run("console-consumer", "--from-beginning --max-messages 2") == "one\ntwo\n"
    assert "local.retention.ms=500" in run("configs", "--describe")

    off = "--alter --add-config remote.storage.enable=false"
    assert "delete.on.disable" in java.attempt("configs", bootstrap, f"--topic t {off}").errors
    run("configs", f"{off},remote.log.delete.on.disable=true")
    until(lambda: [offset(which) for which in ("earliest", "latest-tiered")] == ["2", ""])
