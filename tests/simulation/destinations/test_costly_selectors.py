"""Checks that costly evaluations of a selector never share an iteration of the event loop."""

import asyncio

import pytest

from node.base.filters.selector import Selector
from tests import work_clock
from tests.simulation.stomp.harness import with_stomp
from tests.tiers import tiered

SELECTOR = " OR ".join(["a LIKE '%ab%'"] * 150 + ["wanted IS NOT NULL"])
MESSAGES = 8


@pytest.mark.parametrize(
    ("destination", "options"),
    tiered(
        [
            ("/queue/q", {}),
            ("/queue/q", {"browser": "true"}),
            ("/topic/t", {}),
            ("/topic/t", {"activemq": {"subscriptionName": "durable"}}),
            ("/temp-queue/q", {}),
            ("/temp-queue/q", {"browser": "true"}),
            ("/temp-topic/t", {}),
        ],
        longer=2,
    ),
)
def test_the_loop_runs_between_costly_evaluations(destination, options, monkeypatch):
    selects, counts, pending = Selector.selects, [], []

    def counted(self, values):
        if values["a"] is not None:
            if not pending:
                asyncio.get_running_loop().call_soon(pending.clear)
            pending.append(self)
            counts.append(len(pending))
            work_clock.spend(12_000_000)
        return selects(self, values)

    async def scenario(cluster):
        client = await cluster.connect(client_id="c")
        if "topic" in destination:
            await client.subscribe(destination, selector=SELECTOR, **options)
        for _ in range(MESSAGES):
            client.send("SEND", b"other", destination=destination, a="a" * 16_000)
        await client.publish(destination, b"this", wanted=1)
        if "topic" not in destination:
            await client.subscribe(destination, selector=SELECTOR, **options)
        assert await client.bodies(1) == [b"this"]

    monkeypatch.setattr(Selector, "selects", counted)
    with_stomp.run(scenario)
    assert len(counts) >= MESSAGES
    assert max(counts) <= 2  # A budget may be refilled in the iteration that has just used it.
