"""The `quorumq` command without a cluster: usage, exit codes, one-line errors."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import click
import pytest

from node.cli import root
from node.cli.framework import failures
from node.cli.framework.session import failed
from quorumq.errors import (
    AlreadyExists,
    OutcomeUnknown,
    QuorumqError,
    Unreachable,
    from_message,
)
from quorumq.v1 import errors_pb2

Output = pytest.CaptureFixture[str]


def run(capsys: Output, *arguments: str) -> tuple[int, str, str]:
    code = root.run(list(arguments))
    out, err = capsys.readouterr()
    return code, out, err


def test_the_help_has_every_exit_code_of_the_manual(capsys: Output) -> None:
    manual = (Path(__file__).parents[3] / "docs/reference/cli.md").read_text()
    documented = set(re.findall(r"^\| (\d+) \|", manual, re.MULTILINE))
    _, out, _ = run(capsys, "--help")
    assert {"7", "19", "130"} <= documented
    assert set(re.findall(r"^ +(\d+)  ", out, re.MULTILINE)) == documented


# --- exit codes -----------------------------------------------------------------------------------

UNAVAILABLE = ("NO_LEADER", "NODE_DRAINING", "DISK_FULL", "NOT_LEADER", "THROTTLED")
UNAVAILABLE += ("REMOTE_UNAVAILABLE",)


def test_every_reason_has_its_exit_code() -> None:
    for value in errors_pb2.Reason.DESCRIPTOR.values:
        reason = value.name.removeprefix("REASON_")
        code = failures.exit_code_of(reason)
        if reason.endswith("_NOT_FOUND"):
            assert code == failures.NOT_FOUND, reason
        elif reason in (*UNAVAILABLE, "WINDOW_EXCEEDED"):
            assert code == failures.UNAVAILABLE, reason
        elif reason in ("OUTCOME_UNKNOWN", "UNSPECIFIED"):
            assert code == failures.OUTCOME_UNKNOWN, reason
        elif reason in ("INTERNAL", "CORRUPT"):
            assert code == failures.OTHER, reason
        else:
            assert code == failures.REFUSED, reason


def test_the_exit_codes_are_documented_where_a_person_looks(capsys: Output) -> None:
    code, out, _ = run(capsys, "--help")
    assert code == failures.OK
    text = " ".join(out.split())
    assert "3 not found 4 rejected 5 unavailable or timed out 6 outcome unknown" in text
    for name in root.COMMANDS:
        assert f"\n  {name} " in out


@pytest.mark.parametrize(
    ("error", "changes", "code"),
    [
        (Unreachable("nobody"), True, failures.UNAVAILABLE),
        (OutcomeUnknown("lost"), True, failures.OUTCOME_UNKNOWN),
        (OutcomeUnknown("lost"), False, failures.UNAVAILABLE),
        (OutcomeUnknown("never sent", outcome_known=True), True, failures.UNAVAILABLE),
        (AlreadyExists("taken"), True, failures.REFUSED),
        (QuorumqError("?", reason="TOPIC_NOT_FOUND"), False, failures.NOT_FOUND),
    ],
)
def test_what_becomes_of_an_error_of_the_library(
    error: QuorumqError, changes: bool, code: int
) -> None:
    assert failed(error, changes=changes).exit_code == code


def test_who_only_looks_is_not_told_that_the_outcome_is_unknown() -> None:
    assert failed(OutcomeUnknown("lost"), changes=False).reason == "UNAVAILABLE"
    assert failed(OutcomeUnknown("lost"), changes=True).reason == "OUTCOME_UNKNOWN"


def test_what_is_wrong_is_said_once() -> None:
    told = errors_pb2.Error(reason=errors_pb2.REASON_BAD_CONFIG, message="config.a: too small")
    told.field_violations.add(field="config.a", description="too small")
    told.field_violations.add(field="config.b", description="too large")
    error = from_message(told)
    assert failed(error, changes=True).message == "config.a: too small (config.b: too large)"


# --- usage ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["nothing"], "No such command 'nothing'"),
        (["topics"], "Did you mean 'top' or 'topic'?"),
        (["topic", "list", "-o", "xml"], "'xml' is not one of"),
        (["topic", "list", "--nothing"], "No such option"),
        (["topic", "list", "--nothing"], "(see quorumq topic list --help)"),
        (["--output", "xml", "topic", "list"], "'xml' is not one of"),
        (["--timeout", "0", "topic", "list"], "0.0 is not in the range"),
        (["--timeout", "inf", "topic", "list"], "'inf' is not a finite number"),
        (["--timeout", "nan", "produce", "t"], "'nan' is not a finite number"),
        (["topic", "create"], "Missing argument 'NAME'"),
        (["topic", "create", "t", "--config", "nothing=3"], "there is no setting 'nothing'"),
        (["topic", "create", "t", "--config", "retention_ms"], "is not NAME=VALUE"),
        (["topic", "create", "t", "--config", "dedup_overflow=ask"], "EVICT_OLDEST, REFUSE"),
        (["topic", "create", "t", "--retention-bytes", "many"], "retention_bytes: 'many'"),
        (["topic", "create", "t", "--config", "retention_ms=1x"], "'1x' is not a duration"),
        (["topic", "create", "t", "--partitions", "2", "--config", "partitions=3"], "given twice"),
        (["topic", "alter", "t"], "nothing to change"),
        (["topic", "alter", "t", "--retention", "3600"], "3600 needs a unit"),
        (["topic", "alter", "t", "--retention", "6M"], "is ambiguous"),
        (["topic", "alter", "t", "--config", "retention_ms=6M"], "is ambiguous"),
        (["queue", "create", "q", "--message-ttl=60"], "60 needs a unit"),
        (["policy", "set", "p", "--pattern", "", "--idle-expiry", "60"], "60 needs a unit"),
        (["produce", "t", "--ttl", "60"], "60 needs a unit"),
        (["topic", "alter", "t", "--retention-ms", "5", "--reset", "retention_ms"], "to be reset"),
        (["topic", "alter", "t", "--reset", "nothing"], "there is no setting 'nothing'"),
        (["consume", "t", "s", "--exec", "true", "--ack", "none"], "there is no --ack"),
        (["consume", "t", "s", "--ack", "maybe"], "'maybe' is not one of"),
        (["consume", "t", "s", "--idle", "inf"], "'inf' is not a finite number"),
        (["record", "cancel", "t", "s"], "give records as PARTITION:OFFSET"),
        (["record", "cancel", "t", "s", "0"], "'0' is not PARTITION:OFFSET, as in 0:17"),
        (["record", "get", "t", "0", "-1"], "No such option"),
        (["record", "browse", "t", "s", "--header", "=1"], "'=1' is not NAME or NAME=VALUE"),
        (["subscription", "create", "t", "s"], "Missing option '--kind'"),
        (["subscription", "create", "t", "s", "--kind", "heap"], "'heap' is not one of"),
        (["subscription", "create", "t", "s", "--kind", "queue", "--lease-ms", "-1"], "-1 is no"),
        (
            ["subscription", "create", "t", "s", "--kind", "queue", "--config", "kind=queue"],
            "kind is",
        ),
        (["subscription", "alter", "t", "s"], "nothing to change"),
        (["subscription", "alter", "t", "s", "--config", "ordered_by_key=2"], "is yes or no"),
        (["subscription", "alter", "t", "s", "--reset", "nothing"], "there is no setting"),
        (["subscription", "seek", "t", "s"], "Missing argument 'START'"),
        (["subscription", "seek", "t", "s", "yesterday"], "'yesterday' is none of"),
        (
            ["cluster", "recover", "--controller"],
            "recovering the controller without a terminal needs",
        ),
        (["lease", "list", "t", "s", "--partition", "-1"], "-1 is not in the range"),
        (["lease", "release", "t", "s"], "give leases as PARTITION:LEASE"),
        (["lease", "release", "t", "s", "17"], "'17' is not PARTITION:LEASE"),
        (["session", "kick", "t", "s"], "Missing argument 'SESSION_ID'"),
        (["produce", "t", "--header", "nameless"], "is not NAME=VALUE"),
        (["produce", "t", "--key-separator", ""], "--key-separator is empty"),
        (["consume", "t", "s", "--exec", " "], "--exec is empty"),
        (["dlq", "purge", "t", "--reason", "", "--yes"], "--reason is empty"),
        (["dlq", "redrive", "t", "--subscription", "s"], "--subscription needs --topic"),
        (["produce", "t", "--rate", "0"], "0.0 is not in the range"),
        (["produce", "t", "--priority", "10"], "10 is not in the range"),
        (["produce", "t", "--ttl-ms", "0"], "0 is not in the range"),
        (["read", "t", "--from", "yesterday"], "'yesterday' is none of"),
        (["read", "t", "--from", "1969-01-01T00:00Z"], "is before 1970"),
        (["read", "t", "--count", "0"], "0 is not in the range"),
        (["cluster", "drain", "0"], "0 is not in the range"),
        (["cluster", "add-node", "4"], "Missing argument 'PEER_ENDPOINT'"),
        (["cluster", "add-node", "4", "host"], "'host' is not host:port"),
        (["cluster", "transfer-leader"], "give TOPIC and PARTITION, or --controller"),
        (["cluster", "transfer-leader", "t"], "give TOPIC and PARTITION, or --controller"),
        (["cluster", "transfer-leader", "t", "0", "--controller"], "give TOPIC and PARTITION"),
    ],
)
def test_a_wrong_command_line_is_one_line_and_code_2(
    capsys: Output, arguments: list[str], said: str
) -> None:
    code, out, err = run(capsys, *arguments)
    assert code == failures.USAGE
    assert out == ""
    assert err.startswith("error: USAGE: ")
    assert said in err
    assert err.count("\n") == 1


@pytest.mark.parametrize("group", [[], ["topic"]])
def test_a_command_without_its_last_word_shows_what_there_is(
    capsys: Output, group: list[str]
) -> None:
    code, out, err = run(capsys, *group)
    assert (code, out) == (failures.USAGE, "")
    assert "\nCommands:\n" in err


@pytest.mark.parametrize(
    "line",
    [
        "topic delete t",
        "topic purge t",
        "subscription delete t s",
        "subscription purge t s",
        "queue delete q",
        "queue purge q --dead-letters",
        "dlq purge t",
    ],
)
def test_a_removal_without_a_terminal_must_be_meant_even_without_a_cluster(
    capsys: Output, closed_port: int, line: str
) -> None:
    server = f"127.0.0.1:{closed_port}"
    code, _, err = run(capsys, "--server", server, "--timeout", "0.1", *line.split())
    assert code == failures.USAGE
    assert "without a terminal needs --yes" in err
    assert err.count("\n") == 1


# --- standard output ------------------------------------------------------------------------------


@pytest.mark.longer
@pytest.mark.parametrize(
    ("output", "code", "said"),
    [
        ("> /dev/full", failures.OTHER, "No space left on device"),
        (">&-", failures.OTHER, "Bad file descriptor"),
        ("<&- 2>&-", failures.OK, ""),
    ],
)
def test_output_that_cannot_be_written_is_one_line(output: str, code: int, said: str) -> None:
    command = f'"{sys.executable}" -m node --help {output}'
    ended = subprocess.run(command, shell=True, capture_output=True, text=True, check=False)
    assert ended.returncode == code
    what = "standard output cannot be written, and is not complete"
    assert ended.stderr == (said and f"error: OUTPUT_FAILED: {what}: {said}\n")


def test_characters_that_the_locale_lacks_are_escaped() -> None:
    program = "from node.cli.framework.standard_streams import *; prepare(); "
    program += "print('\\xfc\\U0001f600\\udcff')"
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment)
    assert printed == rb"\u00fc\ud83d\ude00" + b"\xff\n"


def test_an_exit_code_needs_no_standard_error() -> None:
    command = f'"{sys.executable}" -m node nothing 2> /dev/full'
    assert subprocess.run(command, shell=True, check=False).returncode == failures.USAGE


# --- nobody there ---------------------------------------------------------------------------------


@pytest.fixture
def closed_port() -> int:
    """Where nobody listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
    return port


@pytest.mark.parametrize(
    "arguments", [["cluster", "status"], ["topic", "list"], ["topic", "delete", "t", "--yes"]]
)
def test_without_a_cluster_the_error_is_one_line_and_code_5(
    capsys: Output, closed_port: int, arguments: list[str]
) -> None:
    server = f"127.0.0.1:{closed_port}"
    code, out, err = run(capsys, "--server", server, "--timeout", "0.3", *arguments)
    assert (code, out) == (failures.UNAVAILABLE, "")
    assert err.startswith("error: UNAVAILABLE: ")
    assert server in err
    assert "QUORUMQ_SERVERS names the nodes" in err
    assert err.count("\n") == 1


@pytest.mark.longer
def test_servers_come_from_the_environment(closed_port: int) -> None:
    server = f"127.0.0.1:{closed_port}"
    ended = subprocess.run(
        [sys.executable, "-m", "node", "--timeout", "0.3", "topic", "list"],
        env={**os.environ, "QUORUMQ_SERVERS": server},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == failures.UNAVAILABLE
    assert server in ended.stderr


# The call starts gRPC's core. `channel_ready_future` would also start a daemon thread, which can
# hold the channel's lock when the interpreter ends it. The channel's finalizer then waits forever.
_FORKS = """
import contextlib, os, sys
from node.cli import root
root.run(["--server", sys.argv[1], "--timeout", "0.3", "topic", "list"])
import grpc
with grpc.insecure_channel(sys.argv[1]) as channel:
    with contextlib.suppress(grpc.RpcError):
        channel.unary_unary("/none")(b"", timeout=5)
    child = os.fork()
    if not child:
        os._exit(len(os.listdir("/proc/self/task")))
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.longer
@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
def test_grpc_starts_no_threads_in_a_forked_child(closed_port: int) -> None:
    """Or `consume --exec` hangs, once in a thousand records, before the command begins."""
    given = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    program = [sys.executable, "-c", _FORKS, f"127.0.0.1:{closed_port}"]
    ended = subprocess.run(program, env=given, capture_output=True, text=True, check=True)
    assert ended.stdout == "1\n"


def test_an_endpoint_that_is_none_is_a_usage_error(capsys: Output) -> None:
    code, _, err = run(capsys, "--server", ",", "topic", "list")
    assert code == failures.USAGE
    assert err == "error: USAGE: connect needs at least one host:port\n"
    code, _, err = run(capsys, "--server", "http://node:9400", "topic", "list")
    assert code == failures.USAGE
    assert err.startswith("error: USAGE: 'http://node:9400' is not host:port")


def test_an_error_names_the_option_of_its_field() -> None:
    told = errors_pb2.Error(reason=errors_pb2.REASON_BAD_CONFIG, message="config.lease_ms: low")
    told.field_violations.add(field="config.lease_ms", description="low")
    with click.Context(click.Command("alter", params=[click.Option(["--lease", "lease_ms"])])):
        assert failed(from_message(told), changes=True).message == "--lease: low"
