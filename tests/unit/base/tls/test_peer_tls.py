"""Tests peer connections over TLS on loopback: identities, mixed modes, limits and flow control."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from cluster import peer_server
from cluster.addresses import address_of
from cluster.controller import commands as c
from cluster.founding import GREET, REGISTER, announced, check_registrant
from cluster.frames import Frames, connect
from cluster.identity import Identity, answer_of
from cluster.interfaces import PeerError
from cluster.peer_server import PeerServer
from cluster.transport import TcpTransport
from cluster.v1 import calls_pb2, catalog_pb2
from cluster.v1 import peer_pb2 as pb
from node.base.tls.directory import TlsDirectory
from node.base.tls.terminator import TlsTerminator
from tests.conformance.transport_backends import CLUSTER, Listener, Node, introduce
from tests.tls_files import terminator

PURPOSES = (pb.PURPOSE_STREAM, pb.PURPOSE_CALL, pb.PURPOSE_CATCH_UP, pb.PURPOSE_SERVICE)


class Peers:
    """Starts nodes that have a transport and a peer server, and answer every call by a greeting."""

    def __init__(self) -> None:
        self.running: list[TcpTransport | PeerServer] = []
        self.failures: list[object] = []

    async def start(
        self, node_id: int, tls: TlsTerminator | None, cluster_id: str = CLUSTER
    ) -> Node:
        async def greet(*_: object) -> bytes:
            member = catalog_pb2.Announcement(node_id=node_id)
            return calls_pb2.GreetResponse(member=member).SerializeToString()

        def failed(*failure: object) -> None:
            self.failures.append(failure)

        identity = Identity(node_id=node_id, incarnation="i", boot_id="b", cluster_id=cluster_id)
        listener = Listener()
        listener.calls = greet
        transport = TcpTransport(listener, identity, random.Random(1), on_failure=failed, tls=tls)
        server = PeerServer(
            listener,
            identity,
            on_failure=failed,
            on_damage=lambda: failed("a damaged frame"),
            tls=tls,
        )
        self.running += transport, server
        node = Node(identity, listener, transport)
        node.endpoint = f"127.0.0.1:{await server.listen('127.0.0.1:0')}"
        return node


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    started = Peers()
    yield started
    for part in started.running:
        await part.close()
    assert started.failures == []


@pytest.fixture
def tls(tmp_path: Path) -> TlsDirectory:
    directory = TlsDirectory(tmp_path / "tls")
    directory.initialize({})
    return directory


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def trouble(dialing: Node, target: Node) -> str:
    dialing.transport.set_peer(target.identity.node_id, target.endpoint)
    await until(lambda: dialing.transport.trouble(target.identity.node_id))
    return str(dialing.transport.trouble(target.identity.node_id))


@pytest.mark.longer
@pytest.mark.parametrize("purpose", PURPOSES)
@pytest.mark.parametrize("holder", ["node 2", "client"])
async def test_only_its_own_certificate_lets_a_node_connect(
    peers: Peers, tls: TlsDirectory, holder: str, purpose: pb.Purpose
) -> None:
    one, borrowed = await peers.start(1, terminator(tls, 1)), terminator(tls, 2)
    if holder == "client":
        borrowed.material.peer_client.load_cert_chain(*tls.issue_client("3"))
    three = (await peers.start(3, borrowed)).transport
    assert isinstance(three, TcpTransport)
    frames = await three.connect(one.endpoint, 1, purpose)
    message = "belongs to node 2, not to node 3" if holder == "node 2" else "not a node certificate"
    with pytest.raises(PeerError, match=message):
        answer_of(await frames.receive())
    frames.abort()


async def test_only_its_own_certificate_lets_a_node_answer(peers: Peers, tls: TlsDirectory) -> None:
    one, three = await peers.start(1, terminator(tls, 1)), await peers.start(3, terminator(tls, 2))
    assert isinstance(one.transport, TcpTransport)
    message = "belongs to node 2, not to node 3"
    assert message in await trouble(one, three)
    for purpose in PURPOSES:
        with pytest.raises(PeerError, match=message):
            await one.transport.connect(three.endpoint, 3, purpose)
    with pytest.raises(PeerError, match=message):
        await one.transport.call(0, GREET.name, b"", timeout_ms=20_000, endpoint=three.endpoint)


async def test_a_node_registers_only_itself() -> None:
    member = announced(catalog_pb2.Announcement(node_id=3))
    request = REGISTER.encode_request(c.RegisterMember(member=member))
    check_registrant(3, request)
    with pytest.raises(PeerError, match="node 2 may not register as node 3"):
        check_registrant(2, request)


@pytest.mark.parametrize(
    "modes", [(None, "allowed"), ("allowed", "preferred"), ("preferred", "required")], ids=str
)
async def test_neighbouring_modes_connect(
    peers: Peers, tls: TlsDirectory, modes: tuple[str | None, str]
) -> None:
    one = await peers.start(1, terminator(tls, 1, modes[0]) if modes[0] else None)
    second = terminator(tls, 2, modes[1])
    await introduce(one, await peers.start(2, second))
    assert second.plaintext_connections == (modes[1] != "required")


async def test_a_skipped_mode_is_explained_on_both_sides(
    peers: Peers, tls: TlsDirectory, caplog: pytest.LogCaptureFixture
) -> None:
    plain, secured = await peers.start(1, None), await peers.start(2, terminator(tls, 2))
    assert "TLS_REQUIRED" in await trouble(plain, secured)
    assert "it may have no tls_cert_file" in await trouble(secured, plain)
    assert "on the peer port failed: the other end does not use TLS" in caplog.text
    assert "it uses TLS, and this node has no tls_cert_file" in caplog.text


async def test_an_unknown_ca_is_explained_on_both_sides(
    peers: Peers, tls: TlsDirectory, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    other = TlsDirectory(tmp_path / "other")
    other.initialize({})
    other.ca_file.write_bytes(other.ca_file.read_bytes() + tls.ca_file.read_bytes())
    one, two = await peers.start(1, terminator(tls, 1)), await peers.start(2, terminator(other, 2))
    assert "its certificate is not trusted" in await trouble(one, two)
    assert "it rejected this node: unknown ca" in await trouble(two, one)
    assert "on the peer port failed: its certificate is not trusted" in caplog.text
    assert f"no connection to node 1 at {one.endpoint}: UNREACHABLE: TLS with" in caplog.text


@pytest.mark.longer
async def test_an_empty_peer_causes_a_warning_only_once_it_joins_another_cluster(peers, caplog):
    one, two = await peers.start(1, None), await peers.start(2, None, cluster_id="")
    assert "has no cluster yet" in await trouble(one, two)
    assert "WARNING" not in caplog.text
    two.identity.cluster_id = "another"
    await until(lambda: "WRONG_CLUSTER: node 2 belongs to another cluster" in caplog.text)


async def test_a_peer_needs_a_certificate(peers: Peers, tls: TlsDirectory) -> None:
    one, anonymous = await peers.start(1, terminator(tls, 1)), terminator(tls, 2)
    anonymous.material.peer_client = ssl.create_default_context(cafile=tls.ca_file)
    anonymous.material.peer_client.check_hostname = False
    assert "certificate required" in await trouble(await peers.start(2, anonymous), one)


async def test_removing_a_ca_closes_only_the_connections_that_rely_on_it(
    peers: Peers, tls: TlsDirectory
) -> None:
    tls.issue_node(3, [])
    tls.rotate_authority()
    first = terminator(tls, 1)
    one = await peers.start(1, first)
    for node_id in (2, 3):
        await introduce(one, await peers.start(node_id, terminator(tls, node_id)))
    tls.ca_file.write_bytes(tls.authority().certificate_pem)
    await first.reload()
    await until(lambda: "not trusted" in str(one.transport.trouble(3)))
    assert one.listener.events == ["connected 2", "connected 3", "lost 3"]


async def test_unfinished_handshakes_are_bounded_in_number_and_time(
    peers: Peers, tls: TlsDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_server, "PENDING_HANDSHAKES_MAX", 1)
    monkeypatch.setattr(peer_server, "HELLO_TIMEOUT_S", 3_600)
    address = address_of((await peers.start(1, terminator(tls, 1))).endpoint)
    oldest = await connect(address[:1], address[1], timeout_s=20, tls=terminator(tls, 2))
    monkeypatch.setattr(peer_server, "HELLO_TIMEOUT_S", 0.2)
    reader, writer = await asyncio.open_connection(*address)
    writer.write(b"\x16\x03\x01")
    await until(lambda: oldest.lost)
    async with asyncio.timeout(20):
        assert await reader.read() == b""
    writer.close()


@pytest.mark.longer
async def test_back_pressure_accounting_and_half_close(tls: TlsDirectory) -> None:
    accepted: list[Frames] = []
    one, two = terminator(tls, 1), terminator(tls, 2)
    server = await asyncio.get_running_loop().create_server(
        lambda: one.accept_peer(Frames(connected=accepted.append), b""), "127.0.0.1", 0
    )
    sender = await connect(["127.0.0.1"], server.sockets[0].getsockname()[1], timeout_s=20, tls=two)
    server.close()
    await accepted[0].handshake()
    assert sender.tls is not None
    sent = [bytes([number]) * (1 << 20) for number in range(32)]
    for frame in sent:
        sender.send(frame)
    await until(sender.unacknowledged_bytes)
    assert sender.is_backed_up
    assert sender.sent_bytes // 2 < sender.unsent_bytes < sender.wire_bytes
    assert sender.wire_bytes > sender.sent_bytes
    sock = sender.tls.get_extra_info("socket")
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(sender.part(within_s=60))
        accepted[0].send(b"a reply that the sender never takes")
        assert [await accepted[0].receive() for _ in sent] == sent
    await until(lambda: sender.lost and accepted[0].lost)
    assert (sender.why_lost, accepted[0].why_lost) == (None, None)
