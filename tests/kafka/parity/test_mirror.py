"""Moves topics and a group from Apache Kafka under traffic, while both sides are killed."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from itertools import count
from threading import Event

import pytest
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import connect
from tests.integration.command import quorumq
from tests.kafka.confluent import ConfluentClients, receive, result
from tests.kafka.mirroring import (
    bounds,
    contents,
    group_offsets,
    has_offsets,
    has_problem,
    is_promoted,
    mirror_when,
    move_share_groups,
    partitions_of,
)
from tests.kafka.parity.apache_kafka import apache_kafka
from tests.kafka.waiting import PATIENCE_S, until
from tests.tidy.source import ROOT

PLAIN, COMPACTED, TRANSACTIONAL, LATE = "m.plain", "m.compacted", "m.transactional", "m.late"
GROUP, USER, PASSWORD = "billing team", "mirror", "a password for tests"
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
FAST_CLIENT = {"reconnect_backoff_max_ms": 300}


def broker_settings(ports):
    plain, controller, login = (f"127.0.0.1:{port}" for port in ports)
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    return {
        "listeners": f"PLAINTEXT://{plain},CONTROLLER://{controller},SASL_PLAINTEXT://{login}",
        "listener.security.protocol.map": (
            "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT"
        ),
        "sasl.enabled.mechanisms": "SCRAM-SHA-256",
        "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config": f"{module} required;",
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.min.isr": 1,
        "log.cleaner.backoff.ms": 100,
        "broker.session.timeout.ms": 3_000,
        "broker.heartbeat.interval.ms": 500,
    }


def fill_compacted(kafka):
    """Lets the cleaner leave gaps, and then stops it, so that both sides keep the same records."""
    config = {"cleanup.policy": "compact", "segment.ms": "50", "min.cleanable.dirty.ratio": "0"}
    kafka.create(COMPACTED, config=config)
    for turn in range(1, 5):
        keys = (b"%d" % number for number in range(0, 30_000, turn))
        kafka.send(COMPACTED, ({"key": key, "value": key if turn < 4 else None} for key in keys))

    def is_compacted():
        kafka.send(COMPACTED, [{"key": b"roll", "value": b""}])
        return len(contents(kafka, COMPACTED)) < 31_000

    until(is_compacted)
    entries = [
        ConfigEntry(name, str(10**9), incremental_operation=AlterConfigOpType.SET)
        for name in ("min.compaction.lag.ms", "segment.ms")
    ]
    resource = ConfigResource("topic", COMPACTED, incremental_configs=entries)
    result(kafka.admin.incremental_alter_configs([resource]))


def write_plain(kafka, stop):
    producers = [kafka.producer(compression_type=one, enable_idempotence=True) for one in CODECS]
    for turn in count():
        producer = producers[turn % len(CODECS)]
        for number in range(30):
            key = b"%d-%d" % (turn, number)
            headers = [("n", key), ("null", None)] if number % 3 else None
            producer.produce(PLAIN, key * number if number else None, key, headers=headers)
        producer.produce(COMPACTED, b"late", b"%d" % (turn % 7))
        producer.poll(0)
        if stop.wait(0.03):
            break
    assert [producer.flush(PATIENCE_S) for producer in producers] == [0] * len(CODECS)


def write_transactions(kafka, stop, name):
    producer = kafka.producer(transactional_id=name)
    producer.init_transactions()
    for turn in count():
        producer.begin_transaction()
        for number in range(5):
            producer.produce(TRANSACTIONAL, f"{name}-{turn}-{number}", partition=number % 2)
        producer.flush()
        try:
            producer.commit_transaction() if turn % 3 else producer.abort_transaction()
        except KafkaException:
            producer.abort_transaction()
        if stop.wait(0.05):
            break


@contextmanager
def traffic(kafka):
    stop = Event()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_transactions, kafka, stop, name) for name in "ab"]
        writers.append(pool.submit(write_plain, kafka, stop))
        try:
            yield
        finally:
            stop.set()
    for writer in writers:
        writer.result()


async def copies_more(client):
    """Waits until the mirror has no problem, and has stored more in each topic with traffic."""

    def ends(mirror):
        parts = {one.subject: one.next_offset for one in mirror.parts}
        return [parts.get(f"default/{name}:0", 0) for name in (PLAIN, COMPACTED, TRANSACTIONAL)]

    before = ends(await mirror_when(client, "m", lambda m: all(ends(m)) and not m.problems, 60))
    await mirror_when(client, "m", lambda m: min(map(int.__sub__, ends(m), before)) > 30, 60)


async def copy_a_tail_that_kafka_will_lose(kafka, client, folder, login_port):
    """Returns the log file, and its size without the tail."""
    scram = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4_096)
    user = UserScramCredentialUpsertion(USER, scram, PASSWORD.encode())
    result(kafka.admin.alter_user_scram_credentials([user]))
    kafka.create("lost")
    kafka.send_numbers("lost", 0, 10)
    log = folder / "data/lost-0" / f"{0:020}.log"
    size = log.stat().st_size
    kafka.send_numbers("lost", 10, 20)
    source = f"kafka://127.0.0.1:{login_port}"
    await client.mirrors.create_mirror("lost", source, pattern="lost", user=USER, password=PASSWORD)
    await mirror_when(client, "lost", has_offsets(20))
    await client.mirrors.pause_mirror("lost")
    return log, size


async def replace_the_truncated_copy(kafka, copy, client):
    """Kafka has written other records at the offsets that it lost, and even more of them."""
    kafka.send_numbers("lost", 100, 130)
    await client.mirrors.resume_mirror("lost")
    assert has_offsets(20)(await mirror_when(client, "lost", has_problem("has lost records")))
    await client.mirrors.resume_mirror("lost", replace_conflicts=True)
    assert (await mirror_when(client, "lost", has_offsets(40))).set_aside_topics == 1
    assert contents(copy, "lost") == contents(kafka, "lost")


def compare(kafka, copy, began_ms):
    for topic in (PLAIN, COMPACTED, TRANSACTIONAL, LATE):
        records, ends = contents(kafka, topic), bounds(kafka, topic)
        assert contents(copy, topic) == records
        assert bounds(copy, topic) == ends
        has_gaps = len(records) < sum(end - first for first, end in ends)
        assert (len(records) >= 10, has_gaps) == (True, topic in (COMPACTED, TRANSACTIONAL))
        places = [TopicPartition(topic, 0, (began_ms + int(time.time() * 1000)) // 2)]
        found = [
            one.consumer("seek").offsets_for_times(places, PATIENCE_S) for one in (kafka, copy)
        ]
        assert topic == TRANSACTIONAL or found[0][0].offset == found[1][0].offset
    assert group_offsets(copy, GROUP) == group_offsets(kafka, GROUP) != {}


async def follow_the_runbook(kafka, address):
    manual = (ROOT / "docs/start/moving-from-kafka.md").read_text()
    async with LocalCluster(1, kafka=True) as cluster:
        for line in re.findall(r"^ {7}quorumq (.+)$", manual, re.MULTILINE):
            ended = await quorumq(cluster, *shlex.split(line.replace("kafka-1:9092", address)))
            print(f"$ quorumq {line}\n{ended.err}{ended.out}")
            assert ended.code == 0, ended
        with ConfluentClients(cluster.kafka_bootstrap) as copy:
            assert contents(copy, PLAIN) == contents(kafka, PLAIN)
            assert group_offsets(copy, GROUP) == group_offsets(kafka, GROUP)
            copy.send_numbers(PLAIN, 0, 1)


@pytest.mark.timeout(600)
async def test_everything_moves_through_kills(tmp_path) -> None:
    ports = free_ports(3)
    broker = tmp_path, ports[:2], broker_settings(ports)
    async with AsyncExitStack() as stack:
        running = await stack.enter_async_context(AsyncExitStack())
        address = await running.enter_async_context(apache_kafka(*broker))
        cluster = await stack.enter_async_context(LocalCluster(kafka=True))
        client = await stack.enter_async_context(await connect(cluster.servers))
        kafka = stack.enter_context(ConfluentClients(address, **FAST_CLIENT))
        kafka.create(PLAIN, 2)
        kafka.create(TRANSACTIONAL, 2)
        fill_compacted(kafka)
        log, size = await copy_a_tail_that_kafka_will_lose(kafka, client, tmp_path, ports[2])
        began_ms, member = int(time.time() * 1000), kafka.consumer(GROUP, enable_auto_commit=False)
        with traffic(kafka):
            options = {"quiet_ms": "1500"}
            source = f"kafka://{address}"
            await client.mirrors.create_mirror("m", source, pattern=r"^m\.", options=options)
            await copies_more(client)
            for _ in range(2):
                cluster.kill(leader := (await client.admin.get_cluster()).controller.node_id)
                await copies_more(client)
                await cluster.restart(leader)
            await running.aclose()
            os.truncate(log, size)
            await mirror_when(client, "m", has_problem(f"broker {address}"))
            await running.enter_async_context(apache_kafka(*broker))
            await copies_more(client)
            result(kafka.admin.create_partitions([NewPartitions(PLAIN, 3)]))
            until(lambda: 2 in partitions_of(kafka, PLAIN))
            kafka.send(PLAIN, [{"value": b"added", "partition": 2}])
            kafka.create(LATE, config={"message.timestamp.type": "LogAppendTime"})
            kafka.send(LATE, ({"value": b"x", "timestamp": 5} for _ in range(20)))
            result(kafka.admin.delete_records([TopicPartition(LATE, 0, 7)]))
            member.subscribe([PLAIN, TRANSACTIONAL])
            seen = await asyncio.to_thread(receive, member, 2_000)
            member.commit(asynchronous=False)
            await client.mirrors.promote_mirror("m")
            await mirror_when(client, "m", has_problem("producers still write"))
        await mirror_when(client, "m", has_problem(f"{GROUP} have active members"))
        member.close()
        await mirror_when(client, "m", is_promoted)

        copy = stack.enter_context(ConfluentClients(cluster.kafka_bootstrap, **FAST_CLIENT))
        compare(kafka, copy, began_ms)
        wanted = {(t, *place) for t in (PLAIN, TRANSACTIONAL) for place in contents(kafka, t)}
        resumed = copy.consumer(GROUP)
        resumed.subscribe([PLAIN, TRANSACTIONAL])
        seen += receive(resumed, len(wanted) - len(seen))
        assert {(one.topic(), one.partition(), one.offset()) for one in seen} == wanted
        resumed.close()

        await replace_the_truncated_copy(kafka, copy, client)
        await cluster.stop()
        await follow_the_runbook(kafka, address)


@pytest.mark.timeout(400)
async def test_share_groups_move_with_their_configs(tmp_path) -> None:
    async with (
        apache_kafka(tmp_path) as address,
        LocalCluster(1, kafka=True) as cluster,
        await connect(cluster.servers) as client,
    ):
        received = await move_share_groups(address, cluster.kafka_bootstrap, client, "jobs")
    # Kafka's start offset can lie below records that have been accepted.
    print("received", received)
    assert received[0] <= 20
    assert received == list(range(received[0], 31))
