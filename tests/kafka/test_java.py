"""Runs the Java client and Kafka's console tools."""

from __future__ import annotations

import json
import re
from functools import partial

import pytest

from tests.kafka.waiting import until


@pytest.fixture
def run(java, cluster):
    return lambda tool, arguments, text="": java.run(tool, cluster.kafka_bootstrap, arguments, text)


@pytest.mark.parametrize("check", ["records", "cooperative"])
def test_the_client_passes(java, cluster, name, check) -> None:
    done = java.main("ClientChecks", check, cluster.kafka_bootstrap, name)
    assert done.status == 0, done.errors


def test_topics_are_created_grown_and_deleted(run, name) -> None:
    topics = partial(run, "topics")
    topics(
        f"--create --topic {name} --partitions 2 --replication-factor 3 --config retention.ms=-1"
    )
    topics(f"--create --topic {name} --if-not-exists")
    assert name in topics("--list").split()
    topics(f"--alter --topic {name} --partitions 3")
    shown = until(lambda: topics(f"--describe --topic {name}"), lambda s: "Partition: 2" in s)
    assert "PartitionCount: 3\tReplicationFactor: 3" in shown
    assert "retention.ms=-1" in shown
    topics(f"--delete --topic {name}")
    until(lambda: name not in topics("--list").split())


def test_configs_are_added_and_deleted(run, name) -> None:
    def described() -> str:
        return run("configs", f"--topic {name} --describe")

    run("topics", f"--create --topic {name}")
    run(
        "configs",
        f"--topic {name} --alter --add-config retention.ms=9000,cleanup.policy=[delete,compact]",
    )
    assert "retention.ms=9000" in until(described, lambda shown: "delete,compact" in shown)
    run("configs", f"--topic {name} --alter --delete-config retention.ms")
    until(described, lambda shown: "retention.ms=9000" not in shown)
    assert "num.partitions=1" in run("configs", "--broker 1 --describe --all")


def test_lines_are_produced_consumed_and_deleted(run, name, tmp_path) -> None:
    run("topics", f"--create --topic {name}")
    run("console-producer", f"--topic {name}", "one\ntwo\nthree ü\n")
    read = f"--topic {name} --from-beginning --max-messages"
    assert run("console-consumer", f"{read} 3") == "one\ntwo\nthree ü\n"
    assert run("get-offsets", f"--topic {name}") == f"{name}:0:3\n"
    assert run("get-offsets", f"--topic {name} --time 1") == f"{name}:0:0\n"
    assert re.fullmatch(f"{name}:0:[012]\n", run("get-offsets", f"--topic {name} --time -3"))

    plan = tmp_path / "offsets.json"
    plan.write_text(json.dumps({"partitions": [{"topic": name, "partition": 0, "offset": 2}]}))
    assert "low_watermark: 2" in run("delete-records", f"--offset-json-file {plan}")
    assert run("get-offsets", f"--topic {name} --time earliest") == f"{name}:0:2\n"
    assert run("console-consumer", f"{read} 1") == "three ü\n"


def test_a_group_is_described_reset_and_deleted(run, name) -> None:
    groups = partial(run, "consumer-groups")

    def offsets() -> list[str]:
        rows = [line.split() for line in groups(f"--describe --group {name}").splitlines()]
        return [" ".join(row[3:6]) for row in rows if row[:2] == [name, name]]

    run("topics", f"--create --topic {name}")
    run("console-producer", f"--topic {name}", "a\nb\nc\nd\ne\n")
    read = f"--topic {name} --group {name} --from-beginning --max-messages"
    assert run("console-consumer", f"{read} 2") == "a\nb\n"
    assert name in groups("--list").split()
    assert offsets() == ["2 5 3"]
    assert "Empty" in groups(f"--describe --group {name} --state")
    groups(f"--group {name} --topic {name} --reset-offsets --shift-by 2 --execute")
    assert run("console-consumer", f"{read} 1") == "e\n"
    assert "Successful" in groups(f"--group {name} --topic {name} --delete-offsets")
    assert offsets() == []
    assert "successful" in groups(f"--delete --group {name}")
    assert name not in groups("--list").split()


def test_the_cluster_is_described(run) -> None:
    assert re.fullmatch(r"Cluster ID: \S+\n", run("cluster", "cluster-id"))
    assert run("broker-api-versions", "").count("Fetch(1): 4 to 12") == 3


@pytest.mark.parametrize(
    ("check", "refusal"),
    [
        ("transactions", "TransactionalIdAuthorizationException"),
        ("share", "UnsupportedVersionException: The cluster does not support the share group"),
    ],
)
def test_an_unsupported_feature_is_refused(java, cluster, name, check, refusal) -> None:
    done = java.main("ClientChecks", check, cluster.kafka_bootstrap, name)
    assert done.status == 1
    assert refusal in done.errors


def test_the_new_group_protocol_is_refused(java, cluster, name) -> None:
    arguments = f"--topic {name} --command-property group.protocol=consumer"
    done = java.attempt("console-consumer", cluster.kafka_bootstrap, arguments)
    assert "Set group.protocol=classic" in done.errors
