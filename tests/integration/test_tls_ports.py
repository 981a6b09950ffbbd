"""Tests the client and HTTP ports of a real node that has TLS."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from cluster.addresses import address_of
from node.base.startup import EXIT_CONFIG, PortInUse
from node.base.tls.certificates import read_certificates
from node.base.tls.directory import TlsDirectory
from node.local_cluster import LocalCluster
from node.local_node import LocalNode
from quorumq import connect
from quorumq.v1 import security_pb2, security_pb2_grpc
from tests.integration.load import WITHIN_S
from tests.integration.metrics import get, metrics
from tests.integration.watching import until_logged, until_none
from tests.real_nodes import cluster_fixture

CONNECTIONS_MAX = 20


secured = cluster_fixture(
    1, secure=True, settings={"connections_max": CONNECTIONS_MAX}, scope="module"
)


async def whoami(
    cluster: LocalCluster, files: tuple[Path, Path] | None, *, tls: bool = True
) -> str:
    """Returns the principal or the status code that a plain gRPC client gets."""
    endpoint = cluster.nodes[1].client_endpoint
    certificate, key = (path.read_bytes() for path in files) if files else (None, None)
    credentials = grpc.ssl_channel_credentials(cluster.tls.ca_file.read_bytes(), key, certificate)
    channel = (
        grpc.aio.secure_channel(endpoint, credentials)
        if tls
        else grpc.aio.insecure_channel(endpoint)
    )
    async with channel:
        stub = security_pb2_grpc.SecurityServiceStub(channel)
        try:
            return str(
                (await stub.WhoAmI(security_pb2.WhoAmIRequest(), timeout=WITHIN_S)).principal
            )
        except grpc.aio.AioRpcError as error:
            return error.code().name


async def until_metric(node: LocalNode, name: str, expected: float) -> None:
    async def differs() -> bool:
        return (await metrics(node))[name] != expected

    await until_none(differs)


def presented_certificate(cluster: LocalCluster, endpoint: str) -> bytes | None:
    context = ssl.create_default_context(cafile=cluster.tls.ca_file)
    with (
        socket.create_connection(address_of(endpoint), WITHIN_S) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as tls,
    ):
        return tls.getpeercert(binary_form=True)


async def test_each_connection_has_the_identity_of_its_certificate(
    secured: LocalCluster, tmp_path: Path
) -> None:
    users = ["alice", "bob"]
    async with connect(secured.servers, **secured.client_options) as client:
        for user in users:
            await client.security.create_user(user)
    files = [secured.issue_client_certificate(user) for user in users]
    assert await asyncio.gather(*(whoami(secured, pair) for pair in files * 3)) == users * 3
    assert await whoami(secured, None) == "UNAUTHENTICATED"
    assert await whoami(secured, secured.tls.node_files(1)) == "UNAUTHENTICATED"

    foreign = TlsDirectory(tmp_path)
    foreign.initialize({})
    expired = secured.tls.renew_client("bob", timedelta(days=-1))
    for rejected in (foreign.issue_client("alice"), expired):
        assert await whoami(secured, rejected) == "UNAVAILABLE"
    await until_logged(secured.nodes[1].log_path, "certificate has expired")


async def test_plaintext_is_refused(secured: LocalCluster) -> None:
    node = secured.nodes[1]
    assert await whoami(secured, None, tls=False) == "UNAVAILABLE"
    await until_logged(node.log_path, "on the client port failed: the other end does not use TLS")
    with socket.create_connection(address_of(node.metrics_endpoint), WITHIN_S) as probe:
        probe.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
        assert b"requires TLS" in probe.recv(1_000)
    assert await get(node, "/readyz") == (200, "ready\n")
    assert (await metrics(node))["quorumq_tls_failures_total"] >= 2


async def test_large_records_pass_in_both_directions(secured: LocalCluster, topic: str) -> None:
    values = [os.urandom(900_000) for _ in range(12)]
    async with connect(secured.servers, **secured.client_options) as client:
        await client.admin.create_topic(topic)
        async with client.producer(topic) as producer:
            for value in values:
                producer.send(value)
        assert [record.value async for record in client.reader(topic, follow=False)] == values


async def test_silent_connections_count_against_the_limit(secured: LocalCluster) -> None:
    address = address_of(secured.nodes[1].client_endpoint)
    with ExitStack() as stack:
        for _ in range(CONNECTIONS_MAX + 1):
            last = stack.enter_context(socket.create_connection(address, WITHIN_S))
        last.sendall(b"\x16")
        with suppress(ConnectionResetError):
            assert last.recv(1) == b""

        # Connections of the preceding test and of admitted calls free their places late.
        async def is_admitted() -> bool:
            stack.enter_context(socket.create_connection(address, WITHIN_S))
            return await whoami(secured, None) != "UNAVAILABLE"

        await until_none(is_admitted)

    async def is_refused() -> bool:
        return await whoami(secured, None) == "UNAVAILABLE"

    await until_none(is_refused)


@pytest.mark.longer
async def test_a_renewed_certificate_is_served_and_a_broken_one_is_not(
    secured: LocalCluster,
) -> None:
    node = secured.nodes[1]
    endpoints = node.client_endpoint, node.metrics_endpoint
    path = secured.tls.node_files(1)[0]
    before = ssl.PEM_cert_to_DER_cert(path.read_text())
    async with connect(secured.servers, **secured.client_options) as client:
        pem = path.read_text()
        path.write_text(pem[:300])
        await until_metric(node, "quorumq_tls_reload_failed", 1)
        assert "incomplete or damaged certificate" in node.log_path.read_text()
        assert [presented_certificate(secured, at) for at in endpoints] == [before] * 2

        path.write_text(pem)
        secured.tls.renew_node(1, lifetime=timedelta(days=3))
        expiries = (
            read_certificates(p)[0].not_valid_after_utc for p in (path, secured.tls.ca_file)
        )
        total = sum(expiry.timestamp() for expiry in expiries)
        await until_metric(node, "quorumq_tls_expiry_timestamp_seconds", total)
        after = ssl.PEM_cert_to_DER_cert(path.read_text())
        assert [presented_certificate(secured, at) for at in endpoints] == [after] * 2
        assert (await client.security.whoami()).principal == "root"


@pytest.mark.longer
async def test_startup_failures_have_exit_codes(secured: LocalCluster) -> None:
    for settings, code, message in (
        ({"tls_key_file": secured.tls.ca_key_file}, EXIT_CONFIG, "ca.key is not the key of"),
        ({"listen": secured.servers}, PortInUse.exit_code, "Address already in use"),
    ):
        cluster = LocalCluster(1, secure=True, settings=settings)
        try:
            cluster.nodes[1].start()
            assert await cluster.nodes[1].wait_ended(timeout_s=WITHIN_S) == code
            assert message in cluster.nodes[1].last_words()
        finally:
            await cluster.close()
