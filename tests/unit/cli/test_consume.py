"""`quorumq consume --exec` without a cluster."""

from __future__ import annotations

import pytest

from node.cli.messages.consume import Commands, IdleWatch
from quorumq.testing import MemoryBroker


@pytest.mark.parametrize(
    ("dead_letter_topic", "told"),
    [
        (
            "",
            "warning: the command ended with 1 at 0:0, and q has no dead-letter topic: the record"
            " does not come again\n",
        ),
        ("dead", ""),
    ],
)
async def test_what_is_given_up_for_good_is_told(
    dead_letter_topic: str, told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with MemoryBroker() as broker, await broker.connect() as client:
        for topic in ("t", "dead"):
            await client.admin.create_topic(topic)
        await client.admin.create_subscription(
            "t", "q", kind="queue", dead_letter_topic=dead_letter_topic
        )
        await client.send("t", b"")
        async with client.consumer("t", "q") as consumer:
            idle = IdleWatch(client, consumer, idle_s=None, timeout_s=10.0)
            await Commands(client, consumer, "exit 1", 1, idle=idle).run(1)
    assert capsys.readouterr().err == told
