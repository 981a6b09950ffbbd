"""How the `quorumq` command reads lines, words times, and shows what it found."""

from __future__ import annotations

import json
import math
from datetime import datetime
from pathlib import Path

import click
import pytest

from node.api.admin.problems.cluster import cluster_problems
from node.base.field_text import enum_name
from node.cli.activity.accounts import show_accounts
from node.cli.activity.lag import summed
from node.cli.framework import failures
from node.cli.framework.output import (
    Output,
    as_dict,
    record_dict,
    shown,
    shown_bytes,
    shown_field,
    shown_time,
    table,
)
from node.cli.messages.lines import LINE_BYTES_MAX, lines
from node.cli.messages.produce_input import ProduceSettings
from node.cli.messages.read import Printer, parse_start
from node.cli.nodes.cluster import problems_of
from node.cli.resources.topics import _print_partitions, partition_dicts, partition_row
from quorumq import Header, Record, Time
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2, records_pb2
from quorumq.v1.queues_pb2 import MessageAccount

# --- lines ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"", []),
        (b"a\nb\n", [b"a", b"b"]),
        (b"a\nb", [b"a", b"b"]),
        (b"\n\na", [b"", b"", b"a"]),
        (b"a\r\nb\r", [b"a", b"b"]),
        (b"\xff\x01\n", [b"\xff\x01"]),
        (b"x" * 200_000 + b"\ny", [b"x" * 200_000, b"y"]),
    ],
)
async def test_the_lines_of_a_file(tmp_path: Path, content: bytes, expected: list[bytes]) -> None:
    path = tmp_path / "lines"
    path.write_bytes(content)
    assert [line async for line in lines(str(path))] == expected


async def test_a_line_that_no_topic_takes_is_refused_before_it_fills_the_memory(
    tmp_path: Path,
) -> None:
    path = tmp_path / "lines"
    path.write_bytes(b"x" * (LINE_BYTES_MAX + 1))
    with pytest.raises(failures.CommandFailed) as caught:
        [line async for line in lines(str(path))]
    assert caught.value.reason == "RECORD_TOO_LARGE"


async def test_a_file_that_cannot_be_read(tmp_path: Path) -> None:
    for path in (tmp_path / "none", tmp_path):
        with pytest.raises(failures.CommandFailed) as caught:
            [line async for line in lines(str(path))]
        assert caught.value.exit_code == failures.USAGE
        assert str(path) in caught.value.message


async def test_a_file_that_cannot_be_read_any_further() -> None:
    with pytest.raises(failures.CommandFailed, match="the input cannot be read: Input/output"):
        _ = [line async for line in lines("/proc/self/mem")]


def test_keys_of_lines() -> None:
    def wanted(key: bytes | None, separator: bytes | None) -> ProduceSettings:
        return ProduceSettings(
            key=key,
            key_separator=separator,
            headers=[],
            options=None,
            partition=None,
            rate=None,
            compression=None,
            shows_progress=False,
        )

    assert wanted(None, None).keyed(b"a:b") == (None, b"a:b")
    assert wanted(b"k", None).keyed(b"a:b") == (b"k", b"a:b")
    assert wanted(None, b":").keyed(b"a:b:c") == (b"a", b"b:c")
    assert wanted(b"k", b":").keyed(b"plain") == (b"k", b"plain")
    assert wanted(None, b"::").keyed(b"::v") == (b"", b"v")


# --- starts ---------------------------------------------------------------------------------------


def test_where_reading_begins() -> None:
    context, option = click.Context(click.Command("read")), click.Option(["--from"])

    def start(text: str) -> object:
        return parse_start(context, option, text)

    assert start("earliest") == "earliest"
    assert start("latest") == "latest"
    assert start("42") == 42
    assert start("2026-01-31T12:00:00.250Z") == Time(1_769_860_800_250)
    assert start("2026-01-31T13:00+01:00") == Time(1_769_860_800_000)
    local = datetime(2026, 1, 31).timestamp()
    assert start("2026-01-31") == Time(int(local * 1000))
    for wrong in ("", "now", "-1", "31.1.2026", "2026-13-01"):
        with pytest.raises(click.BadParameter):
            start(wrong)


# --- records --------------------------------------------------------------------------------------


def record(offset: int, key: bytes | None, value: bytes | None) -> Record:
    headers = (Header("kind", "test"),)
    return Record("default/t", 3, offset, key, value, headers, 1_000, 2_000, "orders.new", 7)


RECORDS = [
    record(0, b"k", b"one"),
    record(1, None, None),
    record(2, b"\xff", b"two\tlines\nand a \xc3\xbc"),
]


def printed(capfdbinary: pytest.CaptureFixture[bytes], form: str, *batches: list[Record]) -> bytes:
    printer = Printer(form)
    for batch in batches:
        printer.print(batch)
    printer.end()
    out, _ = capfdbinary.readouterr()
    return out


def test_a_line_a_record(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    assert printed(capfdbinary, "table", RECORDS[:2], RECORDS[2:]).decode().splitlines() == [
        "3:0\tk\tone",
        "3:1\t-\t-",
        '3:2\tbase64:/w==\t"two\\tlines\\nand a ü"',
    ]


def test_nothing_but_values(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    assert printed(capfdbinary, "value", RECORDS[:2]) == b"one\n\n"


def test_records_as_json(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    document = json.loads(printed(capfdbinary, "json", RECORDS[:1], RECORDS[1:]))
    assert document[0] == {
        "topic": "default/t",
        "partition": 3,
        "offset": 0,
        "key": "k",
        "value": "one",
        "headers": [{"name": "kind", "value": "test"}],
        "subject": "orders.new",
        "priority": 7,
        "timestamp_ms": 1_000,
        "append_time_ms": 2_000,
    }
    assert document[1]["value"] is None
    assert document[2]["key_base64"] == "/w=="
    lines = printed(capfdbinary, "jsonl", RECORDS).splitlines()
    assert [json.loads(line) for line in lines] == document
    assert json.loads(printed(capfdbinary, "json")) == []
    assert printed(capfdbinary, "jsonl") == b""


def test_json_has_only_numbers_that_json_knows(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    """Python reads `NaN` all the same; others refuse the whole document."""

    def refuse(word: str) -> None:
        raise AssertionError(f"{word} is no JSON")

    headers = tuple(Header("h", number) for number in (1.5, math.nan, math.inf, -math.inf))
    odd = Record("default/t", 3, 0, None, None, headers, 1_000, 2_000)
    Output("json").one(record_dict(odd))
    one = capfdbinary.readouterr().out
    for told in (one, printed(capfdbinary, "jsonl", [odd])):
        shown_headers = json.loads(told, parse_constant=refuse)["headers"]
        assert [row["value"] for row in shown_headers] == [1.5, "NaN", "Infinity", "-Infinity"]


# --- answers --------------------------------------------------------------------------------------


def test_messages_as_json() -> None:
    node = pb.NodeInfo(node_id=3, state=pb.NODE_STATE_DRAINING, disk_full=True)
    shown_node = as_dict(node)
    assert shown_node["state"] == "DRAINING"
    assert shown_node["zone"] == "", "a field without presence is always there"
    assert shown_node["disk_full"] is True
    assert "retention_ms" not in as_dict(pb.TopicConfig(partitions=3))
    error = errors_pb2.Error(reason=errors_pb2.REASON_QUOTA, limit={"name": "topics", "value": 9})
    assert as_dict(error)["limit"] == {"name": "topics", "value": 9}
    assert as_dict(error)["reason"] == "QUOTA"
    assert enum_name(pb.NodeState.DESCRIPTOR, 77) == "77"


def test_three_forms_of_a_list(capsys: pytest.CaptureFixture[str]) -> None:
    items = [{"name": "a", "count": 1_000}, {"name": "b", "count": None}]
    columns = [("topic", "name"), ("records", "count")]
    Output("json").items(items, columns)
    assert json.loads(capsys.readouterr().out) == items
    Output("jsonl").items(items, columns)
    assert [json.loads(line) for line in capsys.readouterr().out.splitlines()] == items
    Output("table").items(items, columns)
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if line.strip()]
    assert rows[0] == ["topic", "records"]
    assert rows[2:] == [["a", "1,000"], ["b", "-"]]


def test_a_table_in_a_pipe_cuts_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    table([["x" * 200, "1"]], ["long", "number"])
    assert "x" * 200 in capsys.readouterr().out


def test_how_values_are_shown() -> None:
    assert shown(None) == shown("") == shown([]) == "-"
    assert (shown(True), shown(1234567), shown([1, 2])) == ("yes", "1,234,567", "1, 2")
    assert [shown_bytes(n) for n in (0, 1023, 1024, 3 << 29)] == [
        "0 B",
        "1023 B",
        "1.0 KiB",
        "1.5 GiB",
    ]


def test_bytes_in_a_table_are_told_from_none(capsys: pytest.CaptureFixture[str]) -> None:
    records = [record(0, b"k", None), record(1, b"", b"\xff"), record(2, b"\xff", b"a:b:c")]
    columns = [("offset", "offset"), ("key", "key"), ("value", "value")]
    Output("table").items([record_dict(one) for one in records], columns)
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if line.strip()]
    assert rows[2:] == [["0", "k", "-"], ["1", "base64:/w=="], ["2", "base64:/w==", "a:b:c"]]
    browsed = pb.BrowsedRecord(record=records_pb2.Record(key=b"\xff"))
    assert shown(as_dict(browsed)["record"]["key"]) == "base64:/w=="


def test_a_terminal_gets_no_commands_from_records(capsys: pytest.CaptureFixture[str]) -> None:
    red = "\x1b[31m and \x9b31m"
    headers = (Header("h", red), Header("bytes", red.encode()))
    odd = Record("default/t", 3, 0, red.encode(), red.encode(), headers, 1_000, 2_000, red)
    item = record_dict(odd)
    Output("table").one(item)
    Output("table").items([item], [(name, name) for name in item])
    Printer("table").print([odd])
    out = capsys.readouterr().out
    assert out.count(r'"\u001b[31m and \u009b31m"') == 12
    assert "\x1b" not in out
    assert "\x9b" not in out


def test_a_time_that_no_calendar_has_is_shown_as_its_number() -> None:
    """Some producers give microseconds."""
    assert shown_time(0) == "-"
    assert datetime.fromisoformat(shown_time(1_769_860_800_250)).timestamp() == 1_769_860_800.25
    for ms in (1_769_860_800_250_000, (1 << 63) - 1, -1 << 63):
        assert shown_time(ms) == str(ms)


def test_offsets_are_shown_as_options_take_them(capsys: pytest.CaptureFixture[str]) -> None:
    for key in ("offset", "next_offset", "position", "ack_floor"):
        assert shown_field({key: 3_594}, key) == "3594"
    assert shown_field({"backlog_records": 3_594}, "backlog_records") == "3,594"
    offsets = {"earliest_offset": 1_000, "local_offset": 2_000, "stable_offset": 3_000}
    partition = pb.PartitionDescription(latest_offset=4_000, open_transaction_count=1, **offsets)
    _print_partitions([partition])
    assert {"1000", "2000", "3000", "4000"} <= set(capsys.readouterr().out.split())


def test_a_partition_without_a_leader_does_not_look_empty() -> None:
    replica = pb.ReplicaInfo(node_id=2, role=pb.REPLICA_ROLE_VOTER, alive=True)
    led = pb.PartitionDescription(
        partition=0, leader=errors_pb2.Leader(node_id=2), replicas=[replica], latest_offset=7_000
    )
    error = errors_pb2.Error(message="the partition has no leader")
    leaderless = pb.PartitionDescription(partition=1, replicas=[replica], error=error)
    assert partition_row(led) == ["0", "2", "2", "0", "7000", "0", "0 B", "0", "-"]
    assert partition_row(leaderless) == ["1", "-", "2", *"-----", error.message]
    first, second = partition_dicts(pb.DescribeTopicResponse(partitions=[led, leaderless]))
    assert first["latest_offset"] == 7_000
    assert first["record_count"] == 0
    assert list(second) == ["partition", "replicas", "error"]


def test_only_a_zero_that_removes_a_limit_reads_as_unlimited() -> None:
    for name in "retention_ms", "retention_bytes", "failed_attempts_max", "channel_prefetch":
        assert shown_field({name: 0}, name) == "unlimited"
    for name in "length_max", "message_ttl_ms", "tombstone_retention_ms", "delivery_limit":
        assert shown_field({name: 0}, name) == "0"


def test_the_terms_of_an_account_add_up(capsys: pytest.CaptureFixture[str]) -> None:
    account = MessageAccount(since_ms=1, received=9, waiting=4, in_flight=5, waiting_dead_letters=3)
    show_accounts(Output("table"), {"queue": account})
    printed = " ".join(capsys.readouterr().out.split())
    assert "+ backlog + leased + dead-lettered + removed + waiting dead letters" in printed
    assert " 9 0 4 2 0 0 3 " in printed
    assert "Dead letters waiting in the queue: 3" in printed


# --- health ---------------------------------------------------------------------------------------


def healthy() -> pb.GetClusterResponse:
    return pb.GetClusterResponse(
        controller=errors_pb2.Leader(node_id=1),
        nodes=[pb.NodeInfo(node_id=n, state=pb.NODE_STATE_ACTIVE) for n in (1, 2, 3)],
        counts=pb.ClusterCounts(topics=1, partitions=3),
    )


def health_problems(cluster: pb.GetClusterResponse) -> list[str]:
    """Applies the node's rules, and then words their findings as the command does."""
    return problems_of(pb.GetClusterResponse(problems=cluster_problems(cluster)))


def test_what_is_not_healthy() -> None:
    assert health_problems(healthy()) == []
    cluster = healthy()
    cluster.ClearField("controller")
    cluster.nodes[0].state = pb.NODE_STATE_DEAD
    cluster.nodes[0].silent_ms = 12_345
    cluster.nodes[1].disk_full = True
    cluster.nodes[1].disk_free_bytes = 1 << 20
    cluster.nodes[2].clock_skew_ms = -501
    cluster.nodes[2].peer_endpoint = "c:9500"
    cluster.nodes[2].connection_trouble = "UNREACHABLE: refused"
    cluster.counts.leaderless_partitions = 2
    cluster.counts.under_replicated_partitions = 3
    cluster.nodes[1].out_of_sync_node_ids.extend([1, 3])
    cluster.nodes[2].out_of_sync_node_ids.append(1)
    assert [line.partition(". ")[0] for line in health_problems(cluster)] == [
        "the controller has no leader",
        "node 1 is down: silent for 12 s",
        "node 2 refuses records: its disk has 1.0 MiB free",
        "node 3 gets nothing: it cannot be reached at c:9500 (UNREACHABLE: refused)",
        "the clock of node 3 is -501ms off",
        "2 partitions have no leader",
        "3 partitions lack a replica that is in sync, on node 1, node 3",
    ]


def test_a_node_that_is_drained_on_purpose_is_healthy() -> None:
    cluster = healthy()
    cluster.nodes[2].state = pb.NODE_STATE_DRAINED
    assert health_problems(cluster) == []


def test_a_backlog_that_nobody_knows_is_not_shown_as_none() -> None:
    partition, lost = pb.SubscriptionPartition(backlog_records=7), errors_pb2.Error(message="x")
    unknown = pb.SubscriptionPartition(error=lost)
    one = summed(pb.DescribeSubscriptionResponse(partitions=[partition, unknown]))
    assert (one["backlog_records"], one["partitions_unknown"]) == (7, 1)
    none = summed(pb.DescribeSubscriptionResponse(partitions=[unknown]))
    assert (none["backlog_records"], none["oldest_unsettled_ms"]) == (None, None)
