"""Runs Kafka's tools for groups and their configs on the group types of Kafka 4."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest

from tests.kafka.confluent import receive
from tests.kafka.parity.group_admin import ProbedShareGroup
from tests.kafka.parity.probe import BrokerProbe
from tests.kafka.test_java import run
from tests.kafka.waiting import until

__all__ = ["run"]


def rows(shown: str, group: str) -> list[list[str]]:
    """Returns the other columns of the table rows that begin with the group."""
    return [row[1:] for row in map(str.split, shown.splitlines()) if row[:1] == [group]]


@pytest.mark.timeout(300)
def test_a_share_group_is_configured_described_reset_and_deleted(run, name) -> None:
    def offsets() -> list[list[str]]:
        return [row[-2:] for row in rows(groups("--describe"), name)]

    def groups(arguments: str) -> str:
        return run("share-groups", f"--group {name} {arguments}")

    configs, entity = partial(run, "configs"), f"--entity-type groups --entity-name {name}"
    configs(f"{entity} --alter --add-config share.auto.offset.reset=earliest")
    assert "share.auto.offset.reset=earliest" in configs("--entity-type groups --describe")
    assert "share.delivery.count.limit=5" in configs(f"{entity} --describe --all")
    run("topics", f"--create --topic {name}")
    run("console-producer", f"--topic {name}", "a\nb\nc\n")
    read = f"--topic {name} --group {name} --max-messages 3"
    assert run("console-share-consumer", read) == "a\nb\nc\n"
    # The leave is lost if the coordinator has just moved, and the member then expires after 45 s.
    until(lambda: rows(run("share-groups", "--list --state Empty"), name), patience_s=75)
    assert offsets() == [["3", "0"]]
    assert rows(run("groups", "--list --share"), name) == [["Share", "share"]]
    groups(f"--topic {name} --reset-offsets --to-earliest --execute")
    assert offsets() == [["0", "3"]]
    assert "Successful" in groups(f"--topic {name} --delete-offsets")
    assert offsets() == []
    assert "successful" in groups("--delete")
    configs(f"{entity} --alter --delete-config share.auto.offset.reset")
    assert name not in configs("--entity-type groups --describe")


@pytest.mark.exhaustive
def test_the_members_of_each_type_of_group_are_shown(run, java, cluster, kafka, name) -> None:
    kafka.create(name, 2)
    run("console-producer", f"--topic {name}", "a\n")
    for protocol in ("classic", "consumer"):
        consumer = kafka.consumer(f"{name}-{protocol}", group_protocol=protocol)
        consumer.subscribe([name])
        receive(consumer, 1)
        consumer.commit(asynchronous=False)
    with ExitStack() as stack:
        ProbedShareGroup(BrokerProbe(cluster.nodes[1].kafka_endpoint, name, stack)).enter()
    listed = run("groups", "--list")
    assert [rows(listed, f"{name}{end}") for end in ("", "-classic", "-consumer")] == [
        [["Share", "share"]],
        [["Classic", "consumer"]],
        [["Consumer", "consumer"]],
    ]

    shares, consumers = partial(run, "share-groups"), partial(run, "consumer-groups")
    assert rows(shares("--list --state Stable"), name) == [["Stable"]]
    assert f"{name}:0,1" in shares(f"--describe --group {name} --members --verbose")
    assert "Stable" in shares(f"--describe --group {name} --state --verbose")
    refused = java.attempt("share-groups", cluster.kafka_bootstrap, f"--delete --group {name}")
    assert "not EMPTY" in refused.output + refused.errors

    group = f"{name}-consumer"
    assert [one for one in consumers("--list --type consumer").split() if name in one] == [group]
    described = partial(consumers, f"--describe --group {group} --state --verbose")
    assert "uniform" in until(described, lambda shown: "Stable" in shown)
    assert f"{name}:0,1" in consumers(f"--describe --group {group} --members --verbose")
    assert ["1", "1", "0"] in [
        row[2:5] for row in rows(consumers(f"--describe --group {group}"), group)
    ]
    consumer.close()
    consumers(f"--group {group} --all-topics --reset-offsets --to-earliest --execute")
    assert "successful" in consumers(f"--delete --group {group}")
