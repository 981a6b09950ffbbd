"""Commands accept and show the names that users gave to queues and consumer groups."""

from __future__ import annotations

import asyncio
import re

import pytest
from confluent_kafka import Consumer, TopicPartition

import quorumq as library
from node.cli.framework import failures
from node.local_cluster import LocalCluster
from tests.integration.command import quorumq
from tests.integration.watching import until_none

LONG = "очередь " * 17
WEEK_MS = 7 * 86_400_000


async def text_of(cluster, *arguments, given=b""):
    ended = await quorumq(cluster, *arguments, given=given)
    assert ended.code == failures.OK, ended
    assert not re.search(r"\.(esc|sha)\b", ended.out + ended.err), ended
    return ended.out


@pytest.mark.longer
async def test_commands_for_topics_take_the_names_of_queues(single_node):
    cluster = single_node
    async with library.connect(cluster.servers) as client:
        for name in ("mail:outbound", "a/b", LONG):
            await client.routing.declare_queue(name)
        await client.routing.declare_queue("a/b", namespace="shop")
    await text_of(cluster, "produce", "a/b", given=b"one\ntwo\n")
    browsed = await quorumq(cluster, "record", "browse", "a/b", "--from", "1", "-o", "json")
    assert [one["value"] for one in browsed.json] == ["two"]
    assert "Record default/a/b 0:0" in await text_of(cluster, "trace", "a/b", "0:0")
    assert f"default/{LONG}" in await text_of(cluster, "subscription", "describe", LONG)
    described = await quorumq(cluster, "topic", "describe", "mail:outbound", "-o", "json")
    assert described.json["topic"]["name"] == "default/mail.3Aoutbound.esc"
    assert "mail:outbound" in await text_of(cluster, "topic", "list", "--prefix", "default/mail:o")
    assert "outbound" in await text_of(cluster, "queue", "describe", "default/mail:outbound")
    described = await quorumq(cluster, "queue", "describe", "shop/a/b", "-o", "json")
    assert (described.json["namespace"], described.json["name"]) == ("shop", "a/b")
    missing = await quorumq(cluster, "lag", "mail:outbound", "no:such")
    assert missing.code == failures.NOT_FOUND
    assert "mail:outbound" in missing.err
    assert "no:such" in missing.err
    assert "it is an exchange" in (await quorumq(cluster, "lag", "amq.topic")).err


@pytest.mark.longer
async def test_a_creation_prints_what_was_decided_and_the_retention_that_applies(single_node):
    async def fields_of(command):
        printed = await text_of(single_node, *command.split())
        return dict(line.split(maxsplit=1) for line in printed.splitlines())

    async with library.connect(single_node.servers) as client:
        await client.policies.set_policy("week", "^log$", namespace="brief", retention_ms=WEEK_MS)
        topic = await fields_of("topic create brief/log --config dedup_window_count=5")
        await client.policies.delete_policy("week", namespace="brief")
    assert (topic["retention_ms"], topic["retention_bytes"]) == ("7d", "unlimited")
    assert topic["dedup_window_count"] == "5"
    assert topic.keys().isdisjoint({"feature_level", "hash_slots", "topic_id"})
    assert await fields_of("subscription create brief/log work --kind queue") == {
        "topic": "brief/log",
        "name": "work",
        "kind": "QUEUE",
        "lease_ms": "unlimited",
        "failed_attempts_max": "unlimited",
    }
    queue = await fields_of("queue create mail --namespace brief --length-max 0")
    assert queue["length_max"] == "0"
    assert queue.keys().isdisjoint({"topic", "subscription"})


@pytest.mark.exhaustive
async def test_a_consumer_group_is_listed_described_and_moved():
    async with LocalCluster(1, kafka=True) as cluster:
        await text_of(cluster, "topic", "create", "orders", "--retention", "7d")
        assert " 7d " in await text_of(cluster, "topic", "list")
        await text_of(cluster, "produce", "orders", given=b"1\n2\n3\n")

        def commit():
            consumer = Consumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "a@b"})
            consumer.commit(offsets=[TopicPartition("orders", 0, 1)], asynchronous=False)
            consumer.close()

        async def listing_without_backlog():
            # The backlog comes from a shared sample, which may be older than the group.
            listing = await text_of(cluster, "group", "list")
            assert "a@b" in listing
            return "" if re.search(r"a@b +Empty +0 +2 +default/orders", listing) else listing

        await asyncio.to_thread(commit)
        await until_none(listing_without_backlog)
        await text_of(cluster, "group", "seek", "a@b", "-1h")
        described = await text_of(cluster, "group", "describe", "a@b")
        assert re.search(r"default/orders +0 +0 +3 +3 ", described)
        assert "a@b" in await text_of(cluster, "lag", "orders")
        assert "so SUBSCRIPTION is required" in (await quorumq(cluster, "consume", "orders")).err
