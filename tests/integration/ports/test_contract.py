"""Holds every client protocol to the contract in docs/operate/connections.md.

A situation is written once, and happens to the clients of all protocols at the same time.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from node.base.background.timing import poll_until
from node.local_cluster import LocalCluster
from node.server.listeners import _LISTENERS
from quorumq import connect
from tests.integration.load import WITHIN_S
from tests.integration.ports.clients import Amqp, Credential, Retried, Site
from tests.integration.ports.table import PORTS, Table
from tests.integration.watching import until_none
from tests.tiers import tiered

pytestmark = pytest.mark.longer

CONNECTIONS_MAX = 30
_SHORT_SILENCE = {"PYTHONPATH": f"{Path(__file__).with_name('short_silence')}:{Path.cwd()}"}
_WRITE_EVERY_S = 0.02


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=tiered(["TLS", "plaintext"]))
async def cluster(request, tmp_path_factory):
    settings = {f"{port}_connections_max".removeprefix("grpc_"): CONNECTIONS_MAX for port in PORTS}
    if request.param == "plaintext":
        token_file = tmp_path_factory.mktemp("ports") / "root.token"
        token_file.write_text(uuid4().hex + uuid4().hex)
        token_file.chmod(0o600)
        settings |= {"auth_mode": "required", "auth_root_token_file": token_file}
    ports = dict.fromkeys(("http", "sqs", "kafka", "amqp", "redis", "activemq", "mqtt"), True)
    async with LocalCluster(
        1, secure=request.param == "TLS", settings=settings, environment=_SHORT_SILENCE, **ports
    ) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="session")
async def table(cluster):
    await cluster.start()
    node = cluster.nodes[1]
    options = {**cluster.client_options, "token_file": node.settings["auth_root_token_file"]}
    async with connect(cluster.servers, **options) as root, AsyncExitStack() as resources:
        table = Table(cluster, Site(node, root, resources))
        await root.security.create_user(table.user)
        await root.security.grant(table.user, "admin", topic="*")
        table.credential = await table.new_credential()
        yield table


async def test_the_table_has_every_port():
    assert {"grpc", *_LISTENERS} == PORTS


async def test_a_stop_loses_no_message_that_was_confirmed_or_written(table):
    senders = await table.created()
    writers = await table.created(lambda kind: kind.has_unconfirmed)
    await table.each(senders + writers, lambda client: client.open())
    counts = dict.fromkeys(senders + writers, 0)

    async def send_until_refused(client):
        with suppress(Retried):
            while True:
                await client.send()
                counts[client] += 1

    async def write_until_failure(client):
        client.wire.stop_reading()
        before = client.wire.writes
        while not client.wire.has_failed:
            client.write()
            await asyncio.sleep(_WRITE_EVERY_S)
            counts[client] = client.wire.writes - before

    async def stop():
        async with asyncio.timeout(WITHIN_S):
            await poll_until(lambda: min(counts.values()) >= 5, _WRITE_EVERY_S)
        await table.cluster.stop_node(1)

    await asyncio.gather(
        table.each(senders, send_until_refused), table.each(writers, write_until_failure), stop()
    )
    await table.cluster.start()
    await table.check_stored({client: counts[client] for client in senders})
    # One write can be on its way at the moment of the reset.
    await table.check_stored({client: counts[client] for client in writers}, missing_max=1)


async def test_a_stop_stores_the_input_that_the_node_has_not_read_yet(table):
    async def write(client, count):
        wanted = client.wire.writes + count
        for _ in range(count):
            client.write()
        await poll_until(lambda: client.wire.writes >= wanted, _WRITE_EVERY_S)

    async def begin(client):
        await client.open()
        await write(client, 1)
        await client.send()
        client.wire.stop_reading()

    writers = await table.created(lambda kind: hasattr(kind, "write"))
    await table.each(writers, begin)
    table.cluster.pause(1)
    try:
        await table.each(writers, lambda client: write(client, 200))
        table.site.node.terminate()
    finally:
        table.cluster.resume(1)
    await until_none(lambda: asyncio.sleep(0, table.site.node.is_running))
    await table.cluster.start()
    await table.check_stored(dict.fromkeys(writers, 202))


@pytest.mark.exhaustive
async def test_a_client_with_a_renewed_credential_sees_only_what_its_library_retries(table):
    senders = await table.created()
    pollers = await table.created(lambda kind: hasattr(kind, "poll"))
    counts = dict.fromkeys(senders, 0)
    expiring = await table.new_credential(ttl_ms=6_000)

    async def send_across_the_expiry(client):
        client.credential = expiring if client.has_login else table.credential
        await client.open()
        with suppress(Retried):
            while client.has_login:
                await client.send()
                counts[client] += 1
        client.credential = table.credential
        await (await client.open()).send()
        counts[client] += 1

    async def poll_across_the_expiry(client):
        client.credential = expiring
        await client.open()
        with suppress(Retried):
            await client.poll()

    await asyncio.gather(
        table.each(senders, send_across_the_expiry), table.each(pollers, poll_across_the_expiry)
    )
    await table.check_stored(counts)


@pytest.mark.exhaustive
async def test_the_messages_of_a_vanished_client_return_and_silent_clients_stay(table):
    vanishing = await table.created()
    idle = [table.like(client) for client in vanishing]
    await table.each(vanishing + idle, lambda client: client.open())

    # This consumer is busy. It does not read, and has been sent more than its socket holds.
    (busy,) = await table.created(lambda kind: kind is Amqp)
    await (await busy.open()).channel.consume(busy.name)
    busy.wire.stop_reading()
    filler = await table.like(busy).open()
    for _ in range(200):
        filler.write(bytes(50_000))
        await filler.send()

    async def vanish(client):
        other = await table.like(client).open()
        await other.send()
        if hasattr(client, "hold"):
            await client.hold()
        if client.wire is not None:
            client.wire.vanish()
        await other.send()  # A delivery that is not acknowledged suspends TCP keepalive.
        return other

    async def take_both(client):
        if hasattr(client, "hold"):
            await client.hold(2)

    others = await table.each(vanishing, vanish)
    gone = [client for client in vanishing if client.wire is not None]

    async def still_open():
        ports = await table.open_ports()
        return [type(client).__name__ for client in gone if client.wire.port in ports]

    await until_none(still_open)
    await table.each(others, take_both)
    await table.each(idle, lambda client: client.send())
    assert busy.wire.port in await table.open_ports()


@pytest.mark.exhaustive
async def test_a_port_at_its_limit_is_logged_counted_and_reported_until_it_has_room(table):
    clients = await table.created()
    assert not await table.limit_warnings()
    before = await table.refusals()
    logged = table.site.node.log_path.stat().st_size
    held = []

    async def leak(client):
        for _ in range(CONNECTIONS_MAX + 3):
            leaked = table.like(client)
            held.append(leaked)
            with suppress(Retried):
                await leaked.open()

    # A restricted user is refused at its login, before the port is full.
    root_token = Path(table.site.node.settings["auth_root_token_file"]).read_text().strip()
    table.credential = Credential(root_token, table.credential.key)
    await table.each(clients, leak)
    after = await table.refusals()
    warnings = await table.limit_warnings()
    log = table.site.node.log_path.read_bytes()[logged:].decode()
    for port in PORTS:
        holder = table.user if port == "sqs" else "root"
        (warning,) = (text for text in warnings if f"the {port} port has turned away" in text)
        assert f"held by '{holder}' at 127.0.0.1" in warning
        assert after[port] >= before[port] + 3, port
        assert 1 <= log.count(f"the {port} port has turned away") < 3, port
    await table.each(held, lambda client: client.close())
    await until_none(table.limit_warnings)
