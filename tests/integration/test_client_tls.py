"""Both channels against a secured cluster: mismatched TLS settings, and rotated certificates."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from node.base.tls.authority import CertificateAuthority, KeyPair
from node.local_cluster import LocalCluster
from quorumq import channel_security, connect, forking
from quorumq.errors import TlsMismatch, Unauthenticated
from quorumq.forking import open_channel
from quorumq.security_options import ConnectOptions
from tests.integration.programs import run_program, stored_values

# A test that waited for this timeout, instead of failing early, would exceed the test's own limit.
NEVER_MS = 3_600_000


@pytest.fixture(params=["grpc", "h2"], autouse=True)
def channel_kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(forking._state, "inherited_grpc", request.param == "h2")
    return str(request.param)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secured() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(nodes=1, secure=True) as cluster:
        async with connect(cluster.servers, **cluster.client_options) as root:
            for name in ("alice", "bob"):
                await root.security.create_user(name)
        yield cluster


def write(pair: KeyPair, directory: Path) -> dict[str, Any]:
    (certificate := directory / "client.pem").write_bytes(pair.certificate_pem)
    (key := directory / "client.key").write_bytes(pair.key_pem)
    return {"cert_file": certificate, "key_file": key}


async def refusal(servers: str, **options: Any) -> str:
    with pytest.raises(TlsMismatch) as caught:
        async with asyncio.timeout(60):
            await connect(servers, timeout_ms=NEVER_MS, **options)
    assert caught.value.outcome_known
    return caught.value.message


async def test_each_mismatch_names_its_cause_and_remedy(
    secured: LocalCluster, tmp_path: Path
) -> None:
    servers, ca_file = secured.servers, secured.tls.ca_file
    other = CertificateAuthority.create()
    (other_ca := tmp_path / "ca.pem").write_bytes(other.certificate_pem)
    assert "requires TLS. Set ca_file" in await refusal(servers)
    assert f"not signed by a CA in {other_ca}" in await refusal(servers, ca_file=other_ca)
    assert "system's trust store" in await refusal(servers, tls=True)
    assert "host name 'other'" in await refusal(servers, ca_file=ca_file, server_name="other")
    foreign = write(other.issue_client("alice"), tmp_path)
    assert "that the cluster's CA has signed" in await refusal(servers, ca_file=ca_file, **foreign)
    expired = write(secured.tls.authority().issue_client("alice", timedelta(seconds=-5)), tmp_path)
    assert "which has expired" in await refusal(servers, ca_file=ca_file, **expired)


async def test_tls_against_a_plaintext_port(
    shared_cluster: LocalCluster, secured: LocalCluster
) -> None:
    await shared_cluster.start()
    assert "does not use TLS" in await refusal(shared_cluster.servers, **secured.client_options)
    for _ in range(5):  # The first seed is chosen at random.
        servers = f"{shared_cluster.servers},{secured.servers}"
        async with connect(servers, **secured.client_options) as client:
            assert (await client.security.whoami()).principal == "root"


@pytest.mark.longer
async def test_a_mismatch_is_reported_although_another_seed_is_down(secured: LocalCluster) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        servers = f"127.0.0.1:{closed.getsockname()[1]},{secured.servers}"
        assert "requires TLS" in await refusal(servers)


async def test_the_system_trust_store_and_a_server_name(
    secured: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(secured.tls.ca_file))
    monkeypatch.setenv("QUORUMQ_TOKEN_FILE", str(secured.tls.root_token_file))
    async with connect(secured.servers, server_name="localhost") as client:
        assert (await client.security.whoami()).principal == "root"


async def test_a_learned_address_gets_no_credentials_in_plaintext(
    secured: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel_security, "is_loopback", lambda _endpoint: False)
    security = channel_security.ChannelSecurity(ConnectOptions(token="secret"))
    channel = open_channel(secured.servers, security)
    with pytest.raises(Exception, match="refusing to send credentials"):
        await channel.ready(30)
    await channel.close()


async def test_a_rejected_certificate_is_replaced_by_the_one_in_the_file(
    secured: LocalCluster, tmp_path: Path
) -> None:
    authority, ca_file = secured.tls.authority(), secured.tls.ca_file
    files = write(authority.issue_client("alice"), tmp_path)
    async with (
        connect(secured.servers, **secured.client_options) as root,
        connect(secured.servers, ca_file=ca_file, **files) as client,
    ):
        assert (await client.security.whoami()).method == "certificate"
        await root.security.alter_user("alice", disabled=True)
        try:
            with pytest.raises(Unauthenticated, match=r"is disabled\. Check the certificate"):
                await client.security.whoami()
            write(authority.issue_client("bob"), tmp_path)
            assert (await client.security.whoami()).principal == "bob"
        finally:
            await root.security.alter_user("alice", disabled=False)


@pytest.mark.longer
async def test_a_client_survives_the_replacement_of_the_ca(topic: str) -> None:
    async with (
        LocalCluster(nodes=1, secure=True) as cluster,
        connect(cluster.servers, **cluster.client_options) as client,
    ):
        await client.admin.create_topic(topic)
        reader = await client.reader(topic).start()
        await client.send(topic, b"before")
        await cluster.stop()
        cluster.tls.rotate_authority()
        cluster.tls.renew_node(1)
        cluster.tls.retire_authorities()
        await cluster.start()
        await client.send(topic, b"after")
        assert [(await anext(aiter(reader))).value for _ in range(2)] == [b"before", b"after"]


@pytest.mark.longer
async def test_a_forked_child_keeps_the_credentials(
    secured: LocalCluster, topic: str, channel_kind: str
) -> None:
    topic = f"{topic}-{channel_kind}"
    program = f"""
        client = blocking.connect(**{secured.client_options!r})
        client.admin.create_topic(topic)
        def child():
            producer = client.producer(topic, linger_ms=60_000)
            producer.start()
            producer.send(client.security.whoami().principal.encode())  # It is flushed at exit.
        process = fork.Process(target=child)
        process.start()
        process.join()
        client.close()
        sys.exit(process.exitcode)
    """
    assert await run_program(secured.servers, topic, program) == ""
    async with connect(secured.servers, **secured.client_options) as client:
        assert await stored_values(client, topic) == [b"root"]
