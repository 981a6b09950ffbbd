"""Moves and new bodies are refused until no node would misread them, and then take old records."""

import pytest

from quorumq import connect
from quorumq.errors import FeatureNotEnabled
from tests.simulation.consume.move_harness import backlog, finished, move_request

_SOURCE = "moving", "queue"
_TARGET = "moving-to", "queue"


async def check(cluster, client):
    for name, _ in _SOURCE, _TARGET:
        await client.routing.declare_queue(name)
    for value in b"first", b"wrong", b"last":
        await client.send("moving", value)
    move = move_request(*_SOURCE, to=_TARGET)
    correction = move_request(*_SOURCE, to=_SOURCE, at=[1], value=b"right")
    with pytest.raises(FeatureNotEnabled):
        await finished(client, move)
    yield
    async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
        for request in move, correction:
            with pytest.raises(FeatureNotEnabled):
                await finished(upgraded, request)
    yield
    assert (await finished(client, correction)).steps_done == 1
    assert (await finished(client, move)).steps_done == 3
    assert await backlog(client, *_TARGET) == [b"first", b"last", b"right"]
    assert await backlog(client, *_SOURCE) == []
