"""Tests the sharing of a node's limit, and the sums of its transfers."""

import asyncio

import pytest

from cluster.transfers import TransferKind, Transfers
from node.server.observability.feature_metrics import transfer_metrics
from tests.simulation.loop import run_simulation


async def copy(transfers, size, part):
    """Returns the time that the copy took."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    with transfers.track(TransferKind.UPLOAD, 1, total_bytes=size) as transfer:
        for _ in range(size // part):
            await transfer.pace(part)
            transfer.advance(part)
    return loop.time() - began


def test_transfers_share_the_limit_whatever_the_size_of_their_parts():
    async def scenario(_random):
        transfers = Transfers()
        transfers.set_limit(100_000)
        times = await asyncio.gather(
            copy(transfers, 400_000, 400_000), copy(transfers, 100_000, 10_000)
        )
        assert times == pytest.approx([5.0, 2.0], abs=0.1)

    run_simulation(scenario, seed=1)


def test_a_lowered_limit_applies_within_a_part():
    async def scenario(_random):
        transfers = Transfers()
        transfers.set_limit(100_000)
        copying = asyncio.create_task(copy(transfers, 200_000, 200_000))
        await asyncio.sleep(1.0)
        transfers.set_limit(10_000)
        assert await copying == pytest.approx(11.0, abs=0.8)

    run_simulation(scenario, seed=1)


def test_the_prediction_follows_a_new_limit_at_once():
    async def scenario(_random):
        transfers = Transfers()
        transfers.set_limit(100_000)
        copying = asyncio.create_task(copy(transfers, 300_000, 1_000))
        await asyncio.sleep(2.0)
        transfers.set_limit(10_000)
        await asyncio.sleep(1.0)
        assert transfers.progress(TransferKind.UPLOAD).remaining_s == pytest.approx(9.0, rel=0.2)
        await copying

    run_simulation(scenario, seed=1)


def test_metrics_include_the_transfers_that_wait():
    async def scenario(_random):
        transfers = Transfers()
        transfers.set_limit(100_000)
        copying = asyncio.create_task(copy(transfers, 1_000_000, 10_000))
        with transfers.track(TransferKind.UPLOAD, 2, total_bytes=500_000):
            await asyncio.sleep(5.0)
            values = {
                sample.name.removeprefix("quorumq_transfer_"): sample.value
                for family in transfer_metrics(transfers)
                for sample in family.samples
                if sample.labels.get("kind") != "catch_up"
            }
        expected = {"rate_limit_bytes": 100_000, "bytes_total": 500_000, "partitions": 2}
        expected |= {"remaining_bytes": 1_000_000, "remaining_seconds": 10}
        assert values == pytest.approx(expected, rel=0.05)
        await copying
        assert transfers.progress(TransferKind.UPLOAD) is None

    run_simulation(scenario, seed=1)
