"""Leaving a `with` block by an exception either flushes or logs the number of records."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from tests.client_harness.backends import Harness, in_process
from tests.client_harness.model import Refused


@pytest.mark.parametrize("block", ["client", "producer"])
@pytest.mark.parametrize(
    ("error", "nodes_hang", "stored"),
    [
        (SystemExit, False, 3),
        (SystemExit, True, 0),
        (KeyboardInterrupt, False, 0),
        (asyncio.CancelledError, False, 0),
        (KeyError, False, 3),
        (KeyError, True, 0),
    ],
)
def test_records_are_stored_or_counted(
    block: str,
    error: type[BaseException],
    nodes_hang: bool,
    stored: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        if nodes_hang:
            harness.cluster.faults.hang += harness.cluster.endpoints
        for _ in range(3):
            producer.send(b"x")
        with pytest.raises(error):
            async with asyncio.timeout(11), client if block == "client" else producer:
                raise error
        assert len(topic.partitions[0].values()) == stored

    in_process(scenario)
    assert [text[:21] for text in caplog.messages] == ([] if stored else ["3 record(s) sent to t"])


@pytest.mark.parametrize("block", ["client", "producer"])
def test_a_failed_flush_does_not_mask_the_error_of_the_block(
    block: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        harness.cluster.faults.refuse.append(Refused("MALFORMED_BATCH"))
        producer.send(b"x")
        with pytest.raises(KeyError):
            async with client if block == "client" else producer:
                raise KeyError

    in_process(scenario)
    (message,) = caplog.messages
    assert "MALFORMED_BATCH" in message


def test_an_interrupted_close_warns_and_abort_does_not(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        aborted, closed = await client.producer("t").start(), await client.producer("t").start()
        harness.cluster.faults.hang += harness.cluster.endpoints
        aborted.send(b"x")
        aborted.abort()
        closed.send(b"x")
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await client.close()

    in_process(scenario)
    (message,) = caplog.messages
    assert "close() was interrupted" in message
