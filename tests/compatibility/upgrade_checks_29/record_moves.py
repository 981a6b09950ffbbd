"""Moves and new bodies take the old release's records."""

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
    yield
    assert (await finished(client, correction)).steps_done == 1
    assert (await finished(client, move)).steps_done == 3
    assert await backlog(client, *_TARGET) == [b"first", b"last", b"right"]
    assert await backlog(client, *_SOURCE) == []
