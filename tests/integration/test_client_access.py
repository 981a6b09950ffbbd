"""The client against a secured cluster: credentials, minimal rights, revocation and quotas."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import Client, OperationState, connect, forking
from quorumq.client import Connecting
from quorumq.errors import PermissionDenied, Unauthenticated
from quorumq.v1.security_pb2 import CreateTokenResponse
from tests.integration.programs import stored_values
from tests.integration.watching import until_none
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.longer

_numbers = itertools.count()

both_channels = pytest.mark.parametrize(
    "channel_kind", ["grpc", pytest.param("h2", marks=pytest.mark.longer)], indirect=True
)


@dataclass
class Tenant:
    """A new user without rights, and a topic of the same name with the queue `work`."""

    cluster: LocalCluster
    root: Client
    name: str
    token: CreateTokenResponse

    def connect(self, **credentials: Any) -> Connecting:
        credentials = credentials or {"token": self.token.secret}
        return connect(self.cluster.servers, ca_file=self.cluster.tls.ca_file, **credentials)

    async def grant(self, *actions: Any, topic: str = "", subscription: str = "") -> None:
        topic = topic or self.name
        await self.root.security.grant(self.name, actions, topic=topic, subscription=subscription)


async def repeat(step: Callable[[], Awaitable[object]]) -> None:
    while True:
        await step()


secured = cluster_fixture(secure=True, scope="module")


@pytest.fixture
def channel_kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking._state, "inherited_grpc", getattr(request, "param", "") == "h2")


@pytest_asyncio.fixture(loop_scope="session")
async def tenant(secured: LocalCluster, channel_kind: None) -> AsyncIterator[Tenant]:
    name = f"tenant-{next(_numbers)}"
    async with connect(secured.servers, **secured.client_options) as root:
        await root.security.create_user(name)
        await root.admin.create_topic(name)
        await root.admin.create_subscription(name, "work", kind="queue")
        yield Tenant(secured, root, name, await root.security.create_token(name))


@both_channels
async def test_passwords_and_rejected_credentials(tenant: Tenant) -> None:
    await tenant.root.security.alter_user(tenant.name, password="pässword: 1")
    async with tenant.connect(user=tenant.name, password="pässword: 1") as client:
        caller = await client.security.whoami()
        assert (caller.principal, caller.method) == (tenant.name, "password")
    with pytest.raises(Unauthenticated, match=f"Check the password of user {tenant.name}"):
        await tenant.connect(user=tenant.name, password="wrong password")
    with pytest.raises(Unauthenticated, match=r"unknown.*QUORUMQ_TOKEN"):
        await tenant.connect(token="wrong")
    with pytest.raises(Unauthenticated, match=r"requires a token.*QUORUMQ_TOKEN_FILE"):
        await tenant.connect(token=None)


async def test_a_function_that_keeps_returning_new_bad_tokens_is_given_up(tenant: Tenant) -> None:
    with pytest.raises(Unauthenticated) as caught:
        await tenant.connect(token=lambda: f"wrong-{next(_numbers)}")
    assert not caught.value.retriable


async def test_one_right_is_enough_for_one_job(tenant: Tenant) -> None:
    name, security = tenant.name, tenant.root.security
    await tenant.root.admin.create_subscription(name, "log", kind="stream")
    await tenant.grant("produce")
    async with tenant.connect() as client:
        async with client.producer(name, name=name) as producer:
            await producer.send_and_wait(b"1")
        await client.send(name, b"2")
        with pytest.raises(PermissionDenied, match="consume"):
            await client.reader(name).getmany()
        with pytest.raises(PermissionDenied, match="consume"):
            await client.consumer(name, "work").start()
    assert await security.revoke(name, "produce", topic=name) == 1
    await tenant.grant("consume", subscription="work")
    await tenant.grant("consume", subscription="log")
    async with tenant.connect() as client:
        (pulled,) = await client.pull(name, "work", wait_ms=30_000)
        await client.settle([pulled.receipt])
        for subscription, value in ("work", b"2"), ("log", b"1"):
            async with client.consumer(name, subscription) as consumer:
                (record,) = await consumer.getmany(1)
                record.ack()
                await consumer.flush()
                assert record.value == value


async def test_a_namespace_administrator_needs_no_cluster_rights(tenant: Tenant) -> None:
    jobs, failed = f"{tenant.name}/jobs", f"{tenant.name}/failed"
    await tenant.grant("admin", topic=f"{tenant.name}/*")
    async with tenant.connect() as client:
        for topic in (jobs, failed):
            await client.admin.create_topic(topic)
        await client.admin.create_subscription(jobs, "work", kind="queue", dead_letter_topic=failed)
        await client.send(jobs, b"job")
        await client.settle(
            [one.receipt for one in await client.pull(jobs, "work", wait_ms=30_000)], "dead_letter"
        )
        await client.reader(failed).getmany()
        with pytest.raises(PermissionDenied, match="names its source topic"):
            await client.admin.redrive(failed)
        operation = await client.admin.redrive(failed, topic=jobs)
        states: list[int] = [
            one.state async for one in client.admin.watch_operation(operation.operation_id)
        ]
        assert states[-1] == OperationState.SUCCEEDED
        (again,) = await client.pull(jobs, "work", wait_ms=30_000)
        assert again.record.value == b"job"


async def test_missing_rights_on_a_reply_topic(tenant: Tenant) -> None:
    name, replies = tenant.name, f"{tenant.name}-replies"
    await tenant.root.admin.create_topic(replies)
    await tenant.grant("produce", "consume")
    await tenant.root.send(name, b"?", headers={"reply-to": replies, "correlation-id": "1"})
    async with tenant.connect() as client:
        with pytest.raises(PermissionDenied, match=f"`consume` on the reply topic {replies}"):
            await client.request(name, b"?", reply_topic=replies)
        (request,) = await client.reader(name).getmany()
        with pytest.raises(PermissionDenied, match=f"`produce` on its reply topic {replies}"):
            await client.reply(request, b"!")
        await tenant.grant("produce", topic=replies)
        assert (await client.reply(request, b"!")).offset == 0


@both_channels
@pytest.mark.parametrize(
    "error", [Unauthenticated, pytest.param(PermissionDenied, marks=pytest.mark.longer)]
)
async def test_revocation_reaches_the_program_and_outcomes_are_true(
    tenant: Tenant, error: type[Unauthenticated | PermissionDenied]
) -> None:
    name, security = tenant.name, tenant.root.security
    await tenant.grant("produce", "consume")
    async with tenant.connect() as client:
        producer = await client.producer(name, linger_ms=0).start()
        sources = await client.reader(name).start(), await client.consumer(name, "work").start()
        stored: list[object] = []

        async def send() -> None:
            stored.append(await producer.send_and_wait(b"job"))

        await send()
        if error is Unauthenticated:
            await security.revoke_token(tenant.token.token.token_id)
        else:
            await security.revoke(name, ["produce", "consume"], topic=name)
        with pytest.raises(error) as caught:
            await repeat(send)
        assert caught.value.outcome_known
        assert len(await stored_values(tenant.root, name)) == len(stored)
        for source in sources:
            with pytest.raises(error):
                await repeat(source.getmany)


@both_channels
async def test_streams_survive_a_token_refresh(tenant: Tenant, tmp_path: Path) -> None:
    name, security = tenant.name, tenant.root.security
    await tenant.grant("produce", "consume")
    (file := tmp_path / "token").write_text(tenant.token.secret + "\n")
    async with tenant.connect(token_file=file) as client:
        # Without idempotence, any doubt about a record would fail it.
        producer = await client.producer(name, idempotent=False, linger_ms=0).start()
        sources = await client.reader(name).start(), await client.consumer(name, "work").start()
        await producer.send_and_wait(b"first")
        links = [node._link for node in client.connection._nodes.values() if node._link]
        file.write_text((await security.create_token(name)).secret + "\n")
        await security.revoke_token(tenant.token.token.token_id)
        count = 1
        while all(link.alive for link in links):
            await producer.send_and_wait(b"more")
            count += 1
        await producer.send_and_wait(b"last")
        for source in sources:
            offsets: list[int] = []
            while len(offsets) <= count:
                for record in await source.getmany():
                    offsets.append(record.offset)
                    getattr(record, "ack", lambda: None)()
            assert offsets == list(range(count + 1))


@pytest.mark.exhaustive
@pytest.mark.parametrize("channel_kind", ["grpc", "h2"], indirect=True)
async def test_a_throttled_producer_waits_on_its_node(tenant: Tenant) -> None:
    name, value = tenant.name, bytes(100_000)
    await tenant.grant("produce")
    await tenant.root.security.set_quota(principal=name, produce_bytes_per_s=200_000)
    async with tenant.connect() as client:
        producer = client.producer(name, idempotent=False, batch_bytes_max=len(value) + 100)
        async with producer:
            futures = [producer.send(value) for _ in range(32)]
        assert [future.result().offset for future in futures] == list(range(32))
        (used,) = [n for n in client.connection._nodes.values() if n._link or n._other_links]
        assert [link.cause.reason for link in used._other_links if link.cause] == ["THROTTLED"]


@both_channels
async def test_a_consumer_over_the_connection_quota_waits_on_its_node(tenant: Tenant) -> None:
    name = tenant.name
    await tenant.grant("consume")
    async with tenant.connect() as first, tenant.connect() as second:
        await second.connection.topic(name, timeout_s=30)
        await tenant.root.security.set_quota(principal=name, connections_max=1)
        for node in tenant.cluster.nodes.values():  # A listing updates the node's catalog.
            async with connect(node.client_endpoint, **tenant.cluster.client_options) as root:
                await root.security.list_quotas()
        holder = await first.consumer(name, "work").start()
        # With these options it looks up no settings, so that its stream is what is throttled.
        waiter = second.consumer(name, "work", window_records=10, lease_ms=30_000)

        async def is_early() -> bool:
            return waiter._link._failures < 3 and not waiter._link.is_open

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(waiter.start())
            await until_none(is_early)
            assert not waiter._link.is_open
            await holder.close()
        await tenant.root.send(name, b"job")
        assert [record.value for record in await waiter.getmany()] == [b"job"]


async def test_a_node_that_rejects_good_credentials_is_avoided(topic: str, tmp_path: Path) -> None:
    cluster = LocalCluster(secure=True)
    (other := tmp_path / "root.token").write_text("x" * 40)
    cluster.nodes[1].settings["auth_root_token_file"] = str(other)
    async with cluster:
        async with connect(cluster.servers, **cluster.client_options) as client:
            await client.admin.create_topic(topic, partitions=3)
            await client.admin.create_subscription(topic, "work", kind="queue")
            await client.admin.transfer_leader(topic, 0, to_node_id=1)
        async with connect(cluster.servers, **cluster.client_options) as client:
            await client.send(topic, b"job", partition=0)
        async with connect(cluster.servers, **cluster.client_options) as client:
            assert await stored_values(client, topic) == [b"job"]
        async with connect(cluster.servers, **cluster.client_options) as client:
            assert (await client.consumer(topic, "work").getmany())[0].value == b"job"
