"""Finding nodes: several servers, dead ones, learned ones; closing the client."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

import quorumq
from quorumq import errors
from quorumq.testing.in_process import InProcessNetwork
from tests.client_harness.backends import Harness, Run, both_backends, in_process


def _now() -> float:
    return asyncio.get_running_loop().time()


# -------------------------------------------------------------------------------------- connect


@both_backends
def test_one_server_that_answers_is_enough_and_the_others_are_learned(run: Run) -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 3)
        dead, alive = harness.backend.endpoint(0), harness.backend.endpoint(1)
        await harness.kill(0, new_leader=2)
        for servers in (f"{dead},{alive}", f" {alive} , {dead},", alive):
            client = await harness.client(servers=servers)
            async with client.producer("t") as producer:
                for partition in range(3):
                    await producer.send_and_wait(b"", partition=partition)
        assert [partition.next_offset for partition in topic.partitions] == [3, 3, 3]

    run(scenario)


@both_backends
def test_when_no_server_answers_it_is_told_in_time_and_by_name(run: Run) -> None:
    async def scenario(harness: Harness) -> None:
        for number in range(3):
            await harness.kill(number)
        begin = _now()
        with pytest.raises(
            errors.Unavailable, match=r"none of .*answered within 1000 ms"
        ) as caught:
            await quorumq.connect(
                harness.cluster.endpoints,
                channels=harness.backend.channel,
                timeout_ms=1000,
                rng=harness.rng,
            )
        assert _now() - begin <= 1.2
        for endpoint in harness.cluster.endpoints:
            assert endpoint in str(caught.value)
        assert caught.value.retriable

    run(scenario)


def test_servers_that_hang_are_told_in_time_too() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.faults.hang += harness.cluster.endpoints
        with pytest.raises(errors.Unavailable, match="answered within 5000 ms"):
            await quorumq.connect(
                harness.cluster.endpoints,
                channels=harness.backend.channel,
                timeout_ms=5000,
                rng=harness.rng,
            )
        assert _now() <= 5.0

    in_process(scenario)


def test_a_server_that_hangs_costs_a_moment_only() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.faults.hang.append(harness.backend.endpoint(0))
        for seed in range(5):
            begin = _now()
            client = await quorumq.connect(
                harness.cluster.endpoints, channels=harness.backend.channel, rng=Random(seed)
            )
            assert _now() - begin < 2.0
            await client.close()

    in_process(scenario)


async def test_connecting_to_nothing() -> None:
    for servers in ("", " , ", []):
        with pytest.raises(ValueError, match="host:port"):
            await quorumq.connect(servers)


@pytest.mark.parametrize(
    "server",
    ["http://node:9400", "node", "node:", ":9400", "node:9400/", "node:port", "::1", "::1:9400"],
)
def test_an_endpoint_is_host_and_port(server: str) -> None:
    with pytest.raises(ValueError, match="is not host:port"):
        quorumq.connect(["node:9400", server])


async def test_endpoints_of_all_kinds() -> None:
    servers = "[::1]:9400,[fe80::1%eth0]:9400,10.0.0.1:9400,some_node.example.:9400"
    with pytest.raises(errors.Unavailable, match="none of "):
        await quorumq.connect(servers, timeout_ms=1, channels=InProcessNetwork().channel)


# ------------------------------------------------------------------------------------- following


def test_calls_go_to_another_node_when_one_dies() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        for number in range(3):
            await harness.kill(number, new_leader=(number + 1) % 3)
            assert (await client.admin.metadata("t")).topics[0].topic_id == "topic-1"
            await harness.restart(number)

    in_process(scenario)


def test_a_call_that_no_node_takes_fails_when_its_time_is_over() -> None:
    async def scenario(harness: Harness) -> None:
        client = await harness.client()
        for number in range(3):
            await harness.kill(number)
        client.admin.timeout_ms = 3000
        with pytest.raises(errors.Unreachable):
            await client.admin.metadata()
        assert _now() <= 3.0

    in_process(scenario)


def test_who_cannot_be_repeated_is_not() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        harness.cluster.faults.lose_calls = 1
        with pytest.raises(errors.ConnectionLost) as caught:
            await client.admin.delete_topic("t")
        assert not caught.value.outcome_known
        harness.cluster.faults.lose_calls = 1
        await client.admin.create_topic("t")  # may be repeated
        assert list(harness.cluster.topics) == ["t"]

    in_process(scenario)


def test_producers_go_straight_to_a_new_leader() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        async with client.producer("t") as producer:
            await producer.send_and_wait(b"")
            harness.cluster.move_leader("t", 0, harness.backend.endpoint(2))
            await producer.send_and_wait(b"")  # forwarded; its answer says who leads
            await producer.send_and_wait(b"")
            forwarded = harness.cluster.faults.forwarded
            for _ in range(5):
                await producer.send_and_wait(b"")
            assert harness.cluster.faults.forwarded == forwarded == 1

    in_process(scenario)


def test_consumers_talk_to_the_node_that_leads_most_partitions() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 5)
        for partition, number in enumerate((0, 1, 2, 2, 1)):
            harness.cluster.move_leader("t", partition, harness.backend.endpoint(number))
        connection = (await harness.client()).connection
        await connection.topic("t", timeout_s=1.0)
        found = {connection.pick_for("t").endpoint for _ in range(50)}
        assert found == {harness.backend.endpoint(1), harness.backend.endpoint(2)}
        failed = connection.pick_for("t")
        failed.failures = 1
        assert {connection.pick_for("t").endpoint for _ in range(50)} == found - {failed.endpoint}

    in_process(scenario)


# ----------------------------------------------------------------------------------------- close


def test_closing_flushes_producers_and_ends_readers() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        async with await harness.client() as client:
            producer = await client.producer("t", linger_ms=60_000).start()
            reader = await client.reader("t").start()
            future = producer.send(b"")
        assert future.result().offset == 0
        assert topic.partitions[0].next_offset == 1
        assert producer.closed
        for waiting in (anext(reader), client.admin.metadata(), client.producer("t").start()):
            with pytest.raises(errors.Closed):
                await waiting

    in_process(scenario)


def test_closing_tells_the_first_failure_after_flushing_all() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("dead", 1)
        alive = harness.cluster.create("alive", 1)
        client = await harness.client()
        bad = await client.producer("dead", delivery_timeout_ms=1000).start()
        good = await client.producer("alive", linger_ms=60_000).start()
        harness.cluster.move_leader("dead", 0, None)
        bad.send(b"")
        good.send(b"")
        with pytest.raises(errors.DeliveryTimeout):
            await client.close()
        assert alive.partitions[0].next_offset == 1

    in_process(scenario)


def test_a_block_that_raises_flushes_and_its_error_is_the_one_to_see() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        future = producer.send(b"")
        with pytest.raises(KeyError):
            await _fail_inside(client)
        assert future.result().offset == 0
        assert topic.partitions[0].next_offset == 1

    async def _fail_inside(client: quorumq.Client) -> None:
        async with client:
            raise KeyError("the program's own")

    in_process(scenario)
