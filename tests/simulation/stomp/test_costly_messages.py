"""Checks that frames which are encoded in steps keep their content and their place."""

import pytest

from node.protocols.connection.intake import Intake
from tests import work_clock
from tests.simulation.stomp.harness import with_stomp


@pytest.fixture(autouse=True)
def _costly_steps(monkeypatch):
    work_clock.slow_down(monkeypatch)


@pytest.mark.longer
@pytest.mark.parametrize("websocket", [False, True])
@with_stomp
async def test_a_receipt_and_the_close_follow_a_costly_message(cluster, *, websocket):
    client = await cluster.connect(websocket=websocket)
    value, body = ":é\\" * 18_000, "é".encode() * 300_000
    await client.publish("/queue/q", body, b"small", a=value)
    await client.subscribe("/queue/q")
    (first,) = await client.take()
    await client.call("DISCONNECT")
    (second,) = await client.take()
    assert (first.body, first["a"], second.body, second["a"]) == (body, value, b"small", value)
    await client.closing()


def test_headers_are_charged_to_a_turn_once(monkeypatch):
    yields, yield_turn = [], Intake.yield_turn
    monkeypatch.setattr(Intake, "yield_turn", lambda intake: yields.append(yield_turn(intake)))

    async def scenario(cluster):
        client = await cluster.connect()
        for number in range(6):  # Each takes a fifth of a turn.
            await client.call("BEGIN", transaction=number, **{f"h{n}": "" for n in range(800)})
        assert len(yields) == 1

    with_stomp.run(scenario)
