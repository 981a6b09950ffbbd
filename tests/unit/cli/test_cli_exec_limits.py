"""Records that exceed the limits of a process environment do not block `consume --exec`."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import pytest

from node.cli.framework.failures import CommandFailed
from node.cli.messages.consume import Commands, IdleWatch
from quorumq.testing import MemoryBroker


async def consume(
    command: str,
    records: list[tuple[bytes | None, bytes]],
    kind: Literal["queue", "stream"] = "queue",
) -> None:
    async with MemoryBroker() as broker, await broker.connect() as client:
        await client.admin.create_topic("t")
        settings = {"retry_delay_ms": 30_000} if kind == "queue" else {}
        await client.admin.create_subscription("t", "q", kind=kind, **settings)
        for key, value in records:
            await client.send("t", value, key=key, headers=[("a=b", b"\0" * 140_000)])
        async with client.consumer("t", "q", window_records=1) as consumer:
            idle = IdleWatch(client, consumer, idle_s=None, timeout_s=10.0)
            await Commands(consumer, command, len(records), idle=idle).run(1)


async def test_every_key_reaches_the_command(tmp_path: Path) -> None:
    fitting = [b"", b"\xff$(x)\n", b"k" * 131_059]
    keys = [b"k" * 140_000, b"k" * 131_060, b"a\0b", *fitting]
    await consume(
        f'cd "{tmp_path}"; mv "$QUORUMQ_KEY_FILE" file$QUORUMQ_OFFSET;'
        ' printf %s "${QUORUMQ_KEY-unset}" > variable$QUORUMQ_OFFSET',
        [(key, b"") for key in keys],
    )
    for offset, key in enumerate(keys):
        assert (tmp_path / f"file{offset}").read_bytes() == key
        expected = key if key in fitting else b"unset"
        assert (tmp_path / f"variable{offset}").read_bytes() == expected


async def test_a_tombstone_differs_from_an_empty_value(capfd: pytest.CaptureFixture[str]) -> None:
    await consume("echo $QUORUMQ_TOMBSTONE", [(b"k", b""), (b"k", None)])
    assert capfd.readouterr().out == "0\n1\n"


async def test_oversized_records_are_reported(capfd: pytest.CaptureFixture[str]) -> None:
    await consume('env echo "$(cat)"', [(None, b"v" * 140_000), (b"k" * 140_000, b"next")])
    out, err = capfd.readouterr()
    assert out == "next\n"
    assert "0:0, which may be too large to pass as an argument" in err
    assert "0:1 has 140000 bytes, so QUORUMQ_KEY is not set" in err


async def test_a_stream_stops_at_a_record_that_cannot_be_an_argument(
    capfd: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(CommandFailed, match="Record 0:0 may be too large"):
        await consume('env echo "$(cat)"', [(None, b"v" * 140_000), (None, b"next")], kind="stream")
    assert capfd.readouterr().out == ""


async def test_a_stream_skips_nothing_if_the_command_is_not_executable(tmp_path: Path) -> None:
    (tmp_path / "script").touch()
    with pytest.raises(CommandFailed, match="exit code 126"):
        await consume(f'"{tmp_path}/script"', [(None, b"v" * 140_000)], kind="stream")
