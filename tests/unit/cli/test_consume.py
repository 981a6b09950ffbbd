"""`quorumq consume --exec` without a cluster."""

from __future__ import annotations

import pytest

from node.cli.messages.consume import Commands, IdleWatch
from quorumq.testing import MemoryBroker


@pytest.mark.parametrize(("exit_code", "is_kept"), [(1, True), (9, False), (75, False)])
async def test_a_failed_record_is_discarded_only_on_request(
    exit_code: int, is_kept: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    async with MemoryBroker() as broker, await broker.connect() as client:
        for topic in ("t", "dead"):
            await client.admin.create_topic(topic)
        await client.admin.create_subscription("t", "q", kind="queue", dead_letter_topic="dead")
        await client.send("t", b"")
        async with client.consumer("t", "q") as consumer:
            idle = IdleWatch(client, consumer, idle_s=None, timeout_s=10.0)
            await Commands(consumer, f"exit {exit_code}", 1, idle, (9, 75)).run(1)
        (left,) = (await client.admin.describe_subscription("t", "q")).partitions
        assert left.backlog_records + left.leased_records == 0
        async with client.reader("dead", follow=False) as reader:
            assert len([one async for one in reader]) == is_kept
    assert ("becomes a dead letter" in capsys.readouterr().err) == is_kept
