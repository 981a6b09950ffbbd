"""`quorumq consume` against real nodes."""

from __future__ import annotations

import asyncio
import json
import signal
from pathlib import Path

import pytest

from node.cli.framework import failures
from node.local_cluster import LocalCluster
from tests.integration.command import WITHIN_S, begun, quorumq

pytestmark = pytest.mark.longer


@pytest.fixture
def cluster(single_node: LocalCluster) -> LocalCluster:
    return single_node


async def make_queue(
    cluster: LocalCluster, topic: str, *settings: str, lines: bytes, kind: str = "queue"
) -> None:
    for created in (topic, f"{topic}.dead"):
        assert (await quorumq(cluster, "topic", "create", created)).code == failures.OK
    create = ("subscription", "create", topic, "q", "--kind", kind, *settings)
    assert (await quorumq(cluster, *create)).code == failures.OK
    produced = await quorumq(cluster, "produce", topic, "--key-separator", "=", given=lines)
    assert produced.code == failures.OK


async def test_what_is_printed_is_done_unless_it_is_only_looked_at(
    cluster: LocalCluster, topic: str
) -> None:
    wanted = ("--filter", 'key == "k"')
    await make_queue(cluster, topic, *wanted, lines=b"k=1\nother=0\nk=2\nk=3\n")
    consume = ("consume", topic, "q", "--priority", "1", "--value", "--count")
    assert (await quorumq(cluster, *consume, "3", "--ack", "none")).out == "1\n2\n3\n"
    assert (await quorumq(cluster, *consume, "2")).out == "1\n2\n"
    last = (await quorumq(cluster, "-o", "json", "consume", topic, "q", "--idle", "1")).json
    assert [(row["key"], row["value"], row["failed_attempts"]) for row in last] == [("k", "3", 0)]
    top = (
        await quorumq(cluster, "-o", "json", "top", topic, "--interval", "0.2", "--count", "1")
    ).json
    assert [(row["topic"], row["subscription"]) for row in top] == [(topic, ""), (topic, "q")]
    assert (top[0]["appended_per_s"], top[1]["backlog_records"]) == (0, 0)
    lag = (await quorumq(cluster, "-o", "json", "lag", topic, "q")).json
    assert (lag[0]["backlog_records"], lag[0]["ack_floor"]) == (0, 4)


async def test_records_are_delivered_as_they_were_produced(
    cluster: LocalCluster, topic: str
) -> None:
    """By subject and priority; one that is delayed comes later, one that has expired never."""
    await make_queue(cluster, topic, "--config", "subject_filter=order.*", lines=b"k=no subject\n")
    produce = ("produce", topic, "--subject")
    await quorumq(cluster, *produce, "order.new", "--ttl-ms", "1", given=b"expired")
    await quorumq(cluster, *produce, "order.new", "--delay-ms", "3600000", given=b"delayed")
    await quorumq(cluster, *produce, "order.new", given=b"first\n")
    await quorumq(cluster, *produce, "order.paid", "--priority", "9", given=b"urgent\n")
    browse = ("-o", "json", "record", "browse", topic, "q", "--state", "delayed")
    assert [row["value"] for row in (await quorumq(cluster, *browse)).json] == ["delayed"]
    consume = ("-o", "json", "consume", topic, "q", "--count", "2")
    consumed = (await quorumq(cluster, *consume)).json
    assert [(row["value"], row["subject"], row["priority"]) for row in consumed] == [
        ("urgent", "order.paid", 9),
        ("first", "order.new", 0),
    ]


async def test_a_command_settles_each_record_by_its_exit_code(
    cluster: LocalCluster, topic: str, tmp_path: Path
) -> None:
    """The value is the exit code; what fails for now is fine when it comes again."""
    settings = ("--dead-letter-topic", f"{topic}.dead", "--config", "retry_delay_ms=10")
    await make_queue(cluster, topic, *settings, lines=b"a=0\nb=75\nc=3\nd=0\n")
    log = tmp_path / "log"
    command = (
        f"read code; echo $QUORUMQ_KEY $QUORUMQ_OFFSET $code $QUORUMQ_FAILED_ATTEMPTS >> {log};"
        " test $QUORUMQ_FAILED_ATTEMPTS = 1 || exit $code"
    )
    consume = ("consume", topic, "q", "--exec", command, "--concurrency", "2", "--count", "5")
    ended = await quorumq(cluster, *consume)
    assert (ended.code, ended.out) == (failures.OK, "")
    (warning,) = ended.err.splitlines()
    assert "ended with 3 at 0:2, so the record becomes a dead letter" in warning
    assert sorted(log.read_text().splitlines()) == [
        "a 0 0 0",
        "b 1 75 0",
        "b 1 75 1",
        "c 2 3 0",
        "d 3 0 0",
    ]
    dead = await quorumq(cluster, "read", f"{topic}.dead", "--follow", "--count", "1", "--value")
    assert dead.out == "3\n"
    lag = (await quorumq(cluster, "-o", "json", "lag", topic, "q")).json
    assert lag[0]["backlog_records"] == lag[0]["leased_records"] == 0
    await _give_it_back(cluster, topic)


async def test_a_command_need_not_read_the_value(
    cluster: LocalCluster, topic: str, tmp_path: Path
) -> None:
    """Every record is processed once, whenever the command ends."""
    settings = ("--dead-letter-topic", f"{topic}.dead", "--failed-attempts-max", "1")
    lines = b"".join(b"k%d=%s\n" % (number, b"x" * 100_000) for number in range(20))
    await make_queue(cluster, topic, *settings, lines=lines)
    log = tmp_path / "log"
    command = f"echo $QUORUMQ_OFFSET >> {log}"
    consume = ("consume", topic, "q", "--exec", command, "--concurrency", "4", "--count", "20")
    ended = await quorumq(cluster, *consume)
    assert (ended.code, ended.out, ended.err) == (failures.OK, "", "")
    assert sorted(map(int, log.read_text().split())) == list(range(20))
    lag = (await quorumq(cluster, "-o", "json", "lag", topic, "q")).json
    assert (lag[0]["backlog_records"], lag[0]["dead_lettering_records"]) == (0, 0)
    assert (await quorumq(cluster, "read", f"{topic}.dead")).out == ""


async def _give_it_back(cluster: LocalCluster, topic: str) -> None:
    """The dead letter `3` with the key c. What was produced to its topic is none."""
    assert (await quorumq(cluster, "produce", f"{topic}.dead", given=b"a\n")).code == failures.OK
    listed = await quorumq(cluster, "-o", "json", "dlq", "list", f"{topic}.dead")
    assert listed.err.startswith(f"warning: {topic}.dead has records that are not dead")
    (letter,) = listed.json
    assert (letter["subscription"], letter["attempts"], letter["value"]) == ("q", 1, "3")
    which = ("--topic", topic, "--subscription", "q", "--reason", "3", "--key", "c")
    moved = (await quorumq(cluster, "-o", "json", "dlq", "redrive", f"{topic}.dead", *which)).json
    assert (moved["state"], moved["steps_done"]) == ("SUCCEEDED", 1)
    again = await quorumq(cluster, "consume", topic, "q", "--count", "1", "--value")
    assert again.out == "3\n"
    review = ("subscription", "create", f"{topic}.dead", "review", "--kind", "queue")
    assert (await quorumq(cluster, *review, "--from", "earliest")).code == failures.OK
    move = ("dlq", "redrive", f"{topic}.dead", "--unsettled-in", "review", "--to", topic, "q")
    assert (await quorumq(cluster, "-o", "json", *move)).json["steps_done"] == 1
    purge = ("subscription", "purge", topic, "q", "--keep-sessions", "--yes")
    assert (await quorumq(cluster, "-o", "json", *purge)).json["purged_records"] == 1


async def test_a_cancelled_record_is_not_consumed(cluster: LocalCluster, topic: str) -> None:
    await make_queue(cluster, topic, lines=b"a=1\nb=2\nc=3\n")
    cancel = ("-o", "json", "record", "cancel", topic, "q", "0:1")
    (result,) = (await quorumq(cluster, *cancel)).json
    assert (result["offset"], result["outcome"]) == (1, "SETTLED")
    missing = await quorumq(cluster, *cancel, "--dedup-id", "nothing")
    assert missing.code == failures.NOT_FOUND
    assert [row["outcome"] for row in json.loads(missing.out)] == ["ALREADY_SETTLED", "NOT_FOUND"]
    browse = ("-o", "json", "record", "browse", topic, "q", "--state", "waiting")
    waiting = (await quorumq(cluster, *browse)).json
    assert [(row["offset"], row["key"], row["value"]) for row in waiting] == [
        (0, "a", "1"),
        (2, "c", "3"),
    ]
    assert [row["offset"] for row in (await quorumq(cluster, *browse, "--key", "c")).json] == [2]
    assert (await quorumq(cluster, *browse, "--header", "none=1")).json == []
    consume = ("consume", topic, "q", "--value", "--count", "2")
    assert (await quorumq(cluster, *consume)).out == "1\n3\n"


@pytest.mark.parametrize(
    ("count", "options"),
    [(2, ()), (1_200, ()), (5, ("--exec", "true", "--concurrency", "3"))],
    ids=["few", "more than a window", "commands"],
)
async def test_records_beyond_the_count_lose_no_attempt(cluster, topic, count, options):
    lines = b"".join(b"%d=x\n" % number for number in range(count + 5))
    await make_queue(cluster, topic, "--config", "count_every_delivery=true", lines=lines)
    consume = ("-o", "json", "consume", topic, "q", "--count")
    assert (await quorumq(cluster, *consume, str(count), *options)).code == failures.OK
    rest = (await quorumq(cluster, *consume, "5")).json
    assert [(row["offset"], row["delivery_count"]) for row in rest] == [
        (offset, 1) for offset in range(count, count + 5)
    ]


async def test_a_command_that_is_not_there_costs_no_record(
    cluster: LocalCluster, topic: str
) -> None:
    await make_queue(cluster, topic, lines=b"a=1\nb=2\n")
    ended = await quorumq(cluster, "consume", topic, "q", "--exec", "there-is-no-such-command")
    assert ended.code == failures.USAGE
    assert "the shell can not run 'there-is-no-such-command'" in ended.err
    assert (await quorumq(cluster, "consume", topic, "q", "--value", "--count", "2")).out == (
        "1\n2\n"
    )


async def test_a_stream_is_consumed_in_order_and_stops_at_what_fails(
    cluster: LocalCluster, topic: str
) -> None:
    await make_queue(cluster, topic, lines=b"a=0\na=0\na=3\na=0\n", kind="stream")
    command = "read code; echo $QUORUMQ_OFFSET; exit $code"
    ended = await quorumq(cluster, "consume", topic, "q", "--exec", command)
    assert (ended.code, ended.out) == (failures.REFUSED, "0\n1\n2\n")
    assert "the command ended with 3 at 0:2, and the stream subscription has no" in ended.err
    lag = (await quorumq(cluster, "-o", "json", "lag", topic, "q")).json
    assert lag[0]["ack_floor"] == 2

    letters = f"{topic}-dead"
    await quorumq(cluster, "topic", "create", letters)
    await quorumq(cluster, "subscription", "alter", topic, "q", "--dead-letter-topic", letters)
    ended = await quorumq(cluster, "consume", topic, "q", "--exec", command, "--count", "2")
    assert (ended.code, ended.out) == (0, "2\n3\n")
    read = ("read", letters, "--from", "earliest", "--value", "--count", "1")
    assert (await quorumq(cluster, *read)).out == "3\n"


async def test_an_interrupted_command_gives_its_record_back(
    cluster: LocalCluster, topic: str
) -> None:
    await make_queue(cluster, topic, lines=b"a=1\n")
    process = await begun(cluster, "consume", topic, "q", "--exec", "echo at it; exec sleep 60")
    assert process.stdout is not None
    async with asyncio.timeout(WITHIN_S):
        assert await process.stdout.readline() == b"at it\n"
        process.send_signal(signal.SIGINT)
        await process.wait()
    assert process.returncode == failures.INTERRUPTED
    consume = ("-o", "json", "consume", topic, "q", "--count", "1")
    (again,) = (await quorumq(cluster, *consume)).json
    assert (again["value"], again["failed_attempts"]) == ("1", 0)


@pytest.mark.exhaustive
async def test_without_a_majority_nothing_is_taken_for_done(
    three_nodes: LocalCluster, topic: str
) -> None:
    await make_queue(three_nodes, topic, lines=b"a=1\nb=2\n")
    consume = ("--timeout", "3", "consume", topic, "q")
    process = await begun(three_nodes, *consume, "--count", "1", "--exec", "echo at it; sleep 1")
    assert process.stdout is not None
    async with asyncio.timeout(WITHIN_S):
        assert await process.stdout.readline() == b"at it\n"
        for node_id in (1, 2):
            three_nodes.kill(node_id)
        _, err = await process.communicate()
    assert process.returncode == failures.OUTCOME_UNKNOWN
    assert err.startswith(b"error: OUTCOME_UNKNOWN: the last records are done, but")
    ended = await quorumq(three_nodes, *consume, "--idle", "1")
    assert (ended.code, ended.out) == (failures.UNAVAILABLE, "")
    assert ended.err.startswith("error: NO_LEADER: no record came, but 1 of 1 partitions of")


async def test_a_record_as_large_as_its_topic_allows_is_consumed(
    cluster: LocalCluster, topic: str
) -> None:
    await quorumq(cluster, "topic", "create", topic, "--config", "record_bytes_max=8000000")
    await quorumq(cluster, "subscription", "create", topic, "q", "--kind", "queue")
    value = b"x" * 5_000_000
    assert (await quorumq(cluster, "produce", topic, given=value)).code == failures.OK
    consumed = await quorumq(cluster, "consume", topic, "q", "--count", "1", "--value")
    assert len(consumed.out) == len(value) + 1


@pytest.mark.exhaustive
async def test_who_waits_for_an_operation_is_told_of_an_outage(
    three_nodes: LocalCluster, topic: str
) -> None:
    settings = ("--dead-letter-topic", f"{topic}.dead", "--failed-attempts-max", "1")
    await make_queue(
        three_nodes, topic, *settings, lines=b"".join(b"a=%d\n" % n for n in range(40))
    )
    consume = ("consume", topic, "q", "--count", "40")
    assert (await quorumq(three_nodes, *consume, "--exec", "exit 1")).code == failures.OK
    redrive = ("dlq", "redrive", f"{topic}.dead", "--rate", "4")
    process = await begun(three_nodes, "--timeout", "2", "-o", "json", *redrive)
    assert process.stderr is not None
    async with asyncio.timeout(WITHIN_S):
        assert (await process.stderr.readline()).startswith(b"operation ")
        for node_id in (1, 2):
            three_nodes.kill(node_id)
        told = b"-"  # the node that is left may not have heard of the operation yet
        while told and b"no leader" not in told and b"no controller leader" not in told:
            told = await process.stderr.readline()
        assert told
        await three_nodes.start()
        out, _ = await process.communicate()
    assert (process.returncode, json.loads(out)["state"]) == (failures.OK, "SUCCEEDED")
    again = await quorumq(three_nodes, *consume, "--value")
    assert sorted(map(int, again.out.split())) == list(range(40))


async def test_a_selector_leaves_other_records_and_does_not_wait_for_them(
    cluster: LocalCluster, topic: str
) -> None:
    kept = ("--message-groups", "--selector", "JMSXGroupID <> 'c'")
    await make_queue(cluster, topic, *kept, lines=b"a=1\nb=2\nc=3\nb=4\n")
    selector = ("--selector", "JMSXGroupID = 'b'")
    browsed = await quorumq(cluster, "-o", "json", "record", "browse", topic, "q", *selector)
    assert [row["offset"] for row in browsed.json] == [1, 3]

    consume = ("consume", topic, "q", "--value", "--idle", "0.5")
    selected = await quorumq(cluster, *consume, *selector)
    assert (selected.code, selected.out) == (failures.OK, "2\n4\n")
    assert (await quorumq(cluster, *consume)).out == "1\n"
    refused = await quorumq(cluster, *consume, "--selector", "a != 1")
    assert refused.code != failures.OK
    assert "at character 3" in refused.err


async def test_failed_records_are_kept_for_the_dlq_commands(
    cluster: LocalCluster, topic: str
) -> None:
    await make_queue(cluster, topic, lines=b"a=1\nb=2\nc=3\nd=9\n")
    consume = ("consume", topic, "q", "--exec", "exit $(cat)", "--discard-on", "9", "--count", "4")
    assert (await quorumq(cluster, *consume)).code == failures.OK
    listed = (await quorumq(cluster, "-o", "json", "dlq", "list", topic)).json
    assert [(one["value"], one["reason"]) for one in listed] == [
        (code, f"exit code {code}") for code in "123"
    ]
    assert "exit code 2" in (await quorumq(cluster, "dlq", "summary", topic)).out
    purge = ("dlq", "purge", topic, "--reason", "code 2", "--yes")
    assert (await quorumq(cluster, *purge)).code == failures.OK
    assert (await quorumq(cluster, "dlq", "redrive", topic)).code == failures.OK
    assert (
        await quorumq(cluster, "consume", topic, "q", "--value", "--count", "2")
    ).out == "1\n3\n"
