"""Checks the bounds on connections, buffered bytes and logins, and the monitoring port."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from aiohttp import web

from node.base.rpc.errors import RequestRefused
from node.base.work.budget import InputTurns
from node.local_node import free_ports
from node.protocols.http import transfers
from node.protocols.http.connection import ApiConnection
from node.protocols.http.monitoring import MonitoringPort


async def test_stalled_clients_give_up_their_room(monkeypatch):
    budget, aborted = transfers.TransferBudget(100_000), []
    stalled, working, late, small = (
        transfers.BodyTransfer(
            budget, SimpleNamespace(abort=lambda name=name: aborted.append(name))
        )
        for name in ("stalled", "working", "late", "small")
    )
    working.reserve(40_000)
    stalled.reserve(60_000)
    small.reserve(1_000)
    with small.waiting_for_client(), stalled.waiting_for_client():
        with pytest.raises(RequestRefused, match="THROTTLED"):
            late.reserve(50_000)
        monkeypatch.setattr(transfers, "_STALLED_S", 0)
        late.reserve(50_000)
    assert (aborted, budget.shares.held) == (["stalled"], {"anonymous": 90_000})
    for transfer in (stalled, working, late, small):
        transfer.hold(0)
    assert (budget.shares.held, budget.waiting) == ({}, {})


async def test_a_slow_upload_keeps_its_room_while_it_makes_progress():
    budget, renewed = transfers.TransferBudget(100_000), []
    slow = transfers.BodyTransfer(budget, "socket", renewed.append)
    slow.reserve(90_000)
    with slow.waiting_for_client():
        budget.waiting[slow] -= 60
        slow.note_progress()
        with pytest.raises(RequestRefused, match="THROTTLED"):
            budget.check("anonymous", 50_000)
    assert renewed == ["socket"]


@pytest.mark.parametrize(
    ("request_bytes", "status", "ending"),
    [
        (b"GET /page?x=1 HTTP/1.0\r\n\r\n", b"200", b"\r\n\r\n/page"),
        (b"GET /page HTTP/1.1\r\nhost: any.example\r\n\r\n", b"200", b"\r\n\r\n/page"),
        (b"HEAD /page HTTP/1.1\r\n\r\n", b"200", b"\r\n\r\n"),
        (b"POST /page HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}", b"405", b"only GET and HEAD\n"),
    ],
)
async def test_monitoring_answers_a_probe_that_closes_its_side(request_bytes, status, ending):
    async def pages(path):
        return 200, path.encode()

    (port,), server = free_ports(1), MonitoringPort(pages, None)
    await server.start(f"127.0.0.1:{port}")
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(request_bytes)
        writer.write_eof()
        answer = await reader.read()
        writer.close()
    finally:
        await server.close()
    assert answer.split()[1] == status
    assert answer.endswith(ending)


@pytest.mark.longer
async def test_a_paused_parser_gets_its_input_after_the_body_is_read():
    body = asyncio.get_running_loop().create_future()

    async def read(request):
        body.set_result(await request.read())
        await asyncio.Event().wait()

    connection = ApiConnection(
        web.Server(read, handler_cancellation=True), Mock(turns=InputTurns())
    )
    transport = Mock(get_extra_info=lambda *_: None)
    connection.connection_made(transport)
    head = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    connection.data_received(head + (b"64\r\n" + bytes(100) + b"\r\n") * 9_000 + b"0\r\n\r\n")
    assert connection._unparsed
    assert not transport.resume_reading.called
    assert await body == bytes(900_000)
    assert transport.resume_reading.called
    connection.connection_lost(None)
