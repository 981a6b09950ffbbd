"""`quorumq produce` when lines cannot be stored: it ends soon, and says where to go on."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from node.cli.framework import failures
from node.cli.messages.key_partitions import KeyPartitions
from node.cli.messages.produce import produce_lines
from node.cli.messages.produce_input import ProduceSettings
from tests.client_harness.backends import Harness, in_process


def wanted(**fields: object) -> ProduceSettings:
    values = {
        "key": None,
        "key_separator": None,
        "headers": [],
        "options": None,
        "partition": None,
        "rate": None,
        "compression": None,
        "shows_progress": False,
        **fields,
    }
    return ProduceSettings(**values)  # type: ignore[arg-type]


async def ended(harness: Harness, file: Path, **fields: object) -> failures.CommandFailed:
    client = await harness.client()
    async with client.producer("t", delivery_timeout_ms=2_000) as producer:
        with pytest.raises(failures.CommandFailed) as caught:
            await produce_lines(producer, str(file), wanted(**fields), KeyPartitions(client, "t"))
    return caught.value


def test_lines_behind_one_that_failed_are_not_stored(tmp_path: Path) -> None:
    """Though there is a leader again before the file ends."""
    given = [b"%d" % number for number in range(1_000)]
    file = tmp_path / "lines"
    file.write_bytes(b"\n".join(given))

    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        loop, endpoint = asyncio.get_running_loop(), harness.cluster.endpoints[0]
        loop.call_later(3.0, harness.cluster.move_leader, "t", 0, None)
        loop.call_later(10.0, harness.cluster.move_leader, "t", 0, endpoint)
        began = loop.time()
        error = await ended(harness, file, rate=50)
        assert loop.time() - began < 7.0
        assert (error.reason, error.exit_code) == ("DELIVERY_TIMEOUT", failures.OUTCOME_UNKNOWN)
        await asyncio.sleep(20.0)
        stored = [record.value for _, record in topic.partitions[0].records()]
        assert stored == given[: len(stored)]
        count = int(error.message.split(" before it are stored")[0].split()[-1])
        assert error.message.startswith(f"line {count + 1}: not acknowledged within 2 s")
        assert 100 < count <= len(stored)

    in_process(scenario)


def test_lines_of_other_partitions_are_counted(tmp_path: Path) -> None:
    keys = [b"%d" % number for number in range(100)]
    file = tmp_path / "lines"
    file.write_bytes(b"".join(b"%s=x\n" % key for key in keys))

    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 2)
        harness.cluster.move_leader("t", 1, None)
        error = await ended(harness, file, key_separator=b"=")
        stored = {record.key for _, record in topic.partitions[0].records()}
        missing = [number for number, key in enumerate(keys) if key not in stored]
        before, behind = missing[0], len(stored) - missing[0]
        assert error.message.startswith(f"line {before + 1}: ")
        counted = f"; {before} before it are stored, and {behind} behind it; {len(missing)} more"
        assert counted in error.message

    in_process(scenario)
