"""The security commands, run as processes against a secured node."""

from __future__ import annotations

import asyncio
import os
import pty
import shlex
import stat
import sys
import termios
from pathlib import Path
from subprocess import PIPE

import pytest

from node.cli.framework import failures
from node.cli.framework.context_file import FILE_VARIABLE
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import WITHIN_S, Ended, quorumq
from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture

secured = cluster_fixture(nodes=1, secure=True, scope="module")


@pytest.fixture(autouse=True)
def as_root(secured: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "contexts.json"))
    for name, value in secured.client_environment.items():
        monkeypatch.setenv(name, value)


async def run(cluster: LocalCluster, line: str, given: bytes = b"") -> Ended:
    ended = await quorumq(cluster, *shlex.split(line), given=given)
    assert ended.code == failures.OK, ended
    return ended


@pytest.mark.exhaustive
async def test_a_file_that_takes_longer_than_the_timeout_passes_a_quota(
    secured: LocalCluster, tmp_path: Path
) -> None:
    async with connect(secured.servers) as root:
        await root.admin.create_topic("slow", partitions=4)
        await root.security.create_user("slow")
        await root.security.grant("slow", "produce", topic="slow")
        await root.security.set_quota(principal="slow", produce_bytes_per_s=500_000)
        (token := tmp_path / "token").write_text((await root.security.create_token("slow")).secret)
    lines = (b"x" * 999 + b"\n") * 10_000
    produced = await run(secured, f"produce slow --token-file {token} --timeout 15 -o json", lines)
    assert produced.json["records"] == 10_000
    await run(secured, "user delete slow --yes")


async def test_a_new_user_produces_with_a_token(secured: LocalCluster, tmp_path: Path) -> None:
    token = tmp_path / "token"
    async with connect(secured.servers) as root:
        await root.admin.create_topic("shop/orders")
    await run(secured, "user create writer")
    await run(secured, "acl grant writer produce --namespace shop")
    created = await run(secured, f"token create writer --ttl 1d --secret-file {token}")
    assert stat.S_IMODE(token.stat().st_mode) == 0o600
    assert token.read_text().strip() not in created.out
    produced = await run(secured, f"produce shop/orders --token-file {token} -o json", b"1\n2\n")
    assert produced.json["records"] == 2
    denied = await quorumq(secured, "--token-file", str(token), "read", "shop/orders")
    assert denied.code == failures.REFUSED
    assert denied.err.startswith("error: PERMISSION_DENIED: writer lacks")


@pytest.mark.longer
async def test_a_worker_with_a_context_and_one_subscription(
    secured: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect(secured.servers) as root:
        await root.admin.create_topic("jobs")
        await root.admin.create_subscription("jobs", "work", kind="queue", dead_letter_topic="dead")
        await root.send("jobs", b"job")
        await root.security.create_user("worker")
    await run(secured, "acl grant worker consume --topic jobs --subscription work")
    secret = (await run(secured, "token create worker -o json")).json["secret"]
    for name in secured.client_environment:
        monkeypatch.delenv(name)
    setting = f"context set prod --ca-file {secured.tls.ca_file} --store token --use"
    await run(secured, setting, secret.encode())
    caller = (await run(secured, "whoami -o json")).json
    assert (caller["principal"], caller["context"], len(caller["acls"])) == ("worker", "prod", 1)
    assert "default/jobs" in (await run(secured, "whoami")).out
    consumed = await run(secured, "consume jobs work --idle 1 --exec 'env; exit 1'")
    assert "QUORUMQ_OFFSET=0" in consumed.out
    assert secret not in consumed.out
    (warning,) = consumed.err.splitlines()
    assert "the record becomes a dead letter" in warning

    monkeypatch.setenv("_QUORUMQ_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_CWORD", "4")
    monkeypatch.setenv("COMP_WORDS", f"quorumq --server {secured.servers} read j")
    assert (await run(secured, "")).out.split() == ["plain,jobs"]


@pytest.mark.longer
async def test_the_life_of_a_user(secured: LocalCluster, tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text("first password\r\n", encoding="utf-8-sig")
    login = f"--user alice --password-file {file}"
    await run(secured, f"user create alice --new-password-file {file}")
    await run(secured, f"user password alice {login}", b"second password\n")
    assert "UNAUTHENTICATED" in (await quorumq(secured, "whoami", *login.split())).err
    file.write_text("second password")
    token = (await run(secured, f"token create {login} --description laptop -o json")).json
    assert "laptop" in (await run(secured, "token list alice")).out
    await run(secured, f"token revoke {token['token_id']}")
    assert (await run(secured, "token list alice -o json")).json == []
    assert (await run(secured, "user disable alice -o json")).json["disabled"]
    assert not (await run(secured, "user enable alice -o json")).json["disabled"]
    await run(secured, "acl grant alice produce consume --topic 'a/b*'")
    revoked = await run(secured, "acl revoke alice produce admin --topic 'a/b*'")
    assert "1 of the entries did not exist" in revoked.err
    (entry,) = (await run(secured, "acl list alice -o json")).json
    assert (entry["action"], entry["topic"]) == ("CONSUME", "a/b*")
    await run(secured, "acl deny alice consume --topic 'a/b*'")
    assert "deny consume" in (await run(secured, "acl list alice")).out
    advice = (await run(secured, "acl revoke '*' consume --topic 'a/b*'")).err
    assert "`quorumq acl list '*'`" in advice
    assert "only with --deny" in advice
    await run(secured, "acl revoke alice consume --topic 'a/b*' --deny")
    assert (await run(secured, "acl list alice -o json")).json == [entry]
    await run(secured, "user delete alice --yes")
    assert "alice" not in (await run(secured, "user list")).out


async def on_terminal(cluster: LocalCluster, line: str, answers: dict[str, str]) -> bytes:
    """Types an answer at each hidden prompt, and returns the output of the command."""
    keyboard, terminal = pty.openpty()
    command = "-m", "node", "--server", cluster.servers, *shlex.split(line)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, stdin=terminal, stdout=PIPE, stderr=PIPE, start_new_session=True
    )
    assert process.stderr is not None

    async def echoes() -> object:
        return termios.tcgetattr(terminal)[3] & termios.ECHO

    async with asyncio.timeout(WITHIN_S):
        for prompt, answer in answers.items():
            await process.stderr.readuntil(prompt.encode())
            await until_none(echoes)  # Earlier input would be discarded.
            os.write(keyboard, f"{answer}\n".encode())
        out, err = await process.communicate()
    os.close(keyboard)
    os.close(terminal)
    assert process.returncode == failures.OK, err
    return out


@pytest.mark.longer
async def test_a_terminal_is_asked_for_the_password(secured: LocalCluster, tmp_path: Path) -> None:
    async with connect(secured.servers) as root:
        await root.security.create_user("bob", password="first password")
        (token := tmp_path / "token").write_text((await root.security.create_token("bob")).secret)
    (new := tmp_path / "new").write_text("second password")
    change = f"user password bob --new-password-file {new}"
    await on_terminal(secured, f"{change} --user bob", {"Password of bob:": "first password"})
    new.write_text("third password")
    with_token = f"{change} --token-file {token}"
    await on_terminal(secured, with_token, {"Current password:": "second password"})
    out = await on_terminal(secured, "whoami --user bob", {"Password of bob:": "third password"})
    assert out.split()[:2] == [b"principal", b"bob"]


@pytest.mark.longer
async def test_quotas(secured: LocalCluster) -> None:
    await run(secured, "quota set --principal '*' --produce-rate 10MB --connections 50")
    await run(secured, "quota set --principal '*' --mqtt-sessions 7")
    await run(secured, "quota set --namespace small --partitions 3 --stored-bytes 1GiB")
    assert "1.0 GiB" in (await run(secured, "quota list")).out
    await run(secured, "quota remove --namespace small")
    (quota,) = (await run(secured, "quota list -o json")).json
    assert (quota["produce_bytes_per_s"], quota["connections_max"]) == (10_000_000, 50)
    assert quota["mqtt_sessions_max"] == 7
    await run(secured, "quota remove --principal '*'")


@pytest.mark.longer
async def test_bench_and_tls_errors(secured: LocalCluster) -> None:
    measured = await run(secured, "bench --seconds 0.5 --warmup 0 -o json")
    assert measured.json["records"] > 0
    refused = await quorumq(secured, "topic", "list", "--no-tls")
    assert refused.code == failures.REFUSED
    assert refused.err.startswith("error: TLS_MISMATCH: ")
    assert "requires TLS. Set --ca-file" in refused.err
