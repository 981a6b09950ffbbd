"""Runs the Java client and Kafka's console tools."""

from __future__ import annotations

import json
import re
from functools import partial

import pytest

from tests.kafka.waiting import PATIENCE_S, until
from tests.kafka.wire import WireConnection


@pytest.fixture
def run(java, cluster):
    return lambda tool, arguments, text="": java.run(tool, cluster.kafka_bootstrap, arguments, text)


@pytest.mark.parametrize("check", ["records", "cooperative", "transactions"])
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


def test_broker_configs_are_described_but_not_changed(run, java, cluster) -> None:
    assert run("configs", "--entity-type brokers --describe --all").count("num.partitions=1 ") == 3
    assert "=" not in run("configs", "--entity-type brokers --entity-default --describe")
    change = "--entity-type brokers --entity-name 1 --alter --add-config log.retention.ms=1"
    done = java.attempt("configs", cluster.kafka_bootstrap, change)
    assert done.status == 1
    assert "log.retention.ms cannot be changed" in done.errors


def test_replicas_are_moved_and_found_in_the_log_directories(run, name, tmp_path) -> None:
    def holders() -> dict[int, int]:
        report = json.loads(run("log-dirs", f"--describe --topic-list {name}").splitlines()[-1])
        found = ((one["broker"], one["logDirs"][0]["partitions"]) for one in report["brokers"])
        return {broker: partitions[0]["size"] for broker, partitions in found if partitions}

    def execute(plan: str, options: str = "") -> None:
        file.write_text(plan)
        assert "Successfully started" in reassign(f"{with_plan} --execute {options}")
        until(lambda: reassign(f"{with_plan} --verify"), lambda shown: "Clearing" in shown)

    reassign, file = partial(run, "reassign-partitions"), tmp_path / "plan.json"
    with_plan = f"--reassignment-json-file {file}"
    run("topics", f"--create --topic {name} --replica-assignment 1")
    run("console-producer", f"--topic {name}", "x" * 1_000)
    ((broker, size),) = holders().items()
    assert (broker, size >= 1_000) == (1, True)
    file.write_text(json.dumps({"version": 1, "topics": [{"topic": name}]}))
    plans = reassign(f"--generate --topics-to-move-json-file {file} --broker-list 2")
    rollback, proposed = (line for line in plans.splitlines() if line.startswith("{"))
    execute(proposed, "--throttle 1000000")
    until(holders, lambda found: found == {2: size})
    assert "throttled" not in run("configs", f"--topic {name} --describe")
    execute(rollback)
    assert "is completed" in reassign(f"{with_plan} --verify")
    assert "No partition reassignments" in reassign("--list")
    assert "None of the specified" in reassign(f"{with_plan} --cancel")


@pytest.mark.exhaustive
def test_a_move_to_a_stopped_node_is_listed_and_cancelled(run, cluster, name, tmp_path) -> None:
    run("topics", f"--create --topic {name} --replica-assignment 1")
    cluster.nodes[3].kill()
    topics = [{"name": name, "partitions": [{"partition_index": 0, "replicas": [3]}]}]
    with WireConnection(cluster.nodes[1].kafka_endpoint) as connection:
        until(lambda: len(connection.call("Metadata", 12, topics=[]).brokers) == 2)
        connection.call("AlterPartitionReassignments", 0, topics=topics)
    listed = run("reassign-partitions", "--list")
    assert f"{name}-0: replicas: 3,1. adding: 3. removing: 1." in listed
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"partitions": [{"topic": name, "partition": 0, "replicas": [1]}]}))
    cancelled = run("reassign-partitions", f"--reassignment-json-file {plan} --cancel")
    assert "Successfully cancelled" in cancelled
    assert "No partition reassignments" in run("reassign-partitions", "--list")


def test_the_preferred_leader_is_elected(run, name, tmp_path) -> None:
    run("topics", f"--create --topic {name} --replica-assignment 1:2:3")
    plan = tmp_path / "plan.json"
    partitions = [{"topic": name, "partition": 0, "replicas": [3, 2, 1]}]
    plan.write_text(json.dumps({"partitions": partitions}))
    run("reassign-partitions", f"--reassignment-json-file {plan} --execute")
    elected = run("leader-election", f"--election-type preferred --topic {name} --partition 0")
    # The cluster's own balancing may have been quicker.
    assert re.match("Successfully completed|Valid replica already elected", elected)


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


def test_transactions_are_inspected_and_aborted(run, kafka, name) -> None:
    def begin() -> None:
        producer = kafka.producer(transactional_id=name)
        producer.init_transactions(PATIENCE_S)
        producer.begin_transaction()
        producer.produce(name, b"open")
        assert producer.flush(PATIENCE_S) == 0

    def described() -> str:
        return tool(f"describe --transactional-id {name}")

    tool, partition = partial(run, "transactions"), f"--topic {name} --partition 0"
    kafka.create(name)
    begin()
    (listed,) = until(lambda: [row for row in tool("list").splitlines() if name in row])
    _, _, producer_id, state = listed.split()
    assert state == "Ongoing"
    assert f"{name}-0" in described()
    row = tool(f"describe-producers {partition}").splitlines()[1].split()
    assert (row[0], row[-1]) == (producer_id, "0")
    assert len(tool(f"find-hanging {partition} --max-transaction-timeout 0").splitlines()) == 1
    tool(f"abort {partition} --start-offset 0")
    until(described, lambda shown: "CompleteAbort" in shown)
    begin()
    tool(f"forceTerminateTransaction --transactionalId {name}")
    assert "Empty" in described()
