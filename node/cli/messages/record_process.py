"""Runs the shell command of `consume --exec` for one record."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryFile

from node.cli.framework import failures
from quorumq import ConsumedRecord

# Linux limits each argument and environment entry to MAX_ARG_STRLEN.
_ENTRY_BYTES_MAX = 128 << 10
_ENTRY_OVERHEAD_BYTES = 10  # Each entry also needs a pointer, "=" and a terminator.
_ARGUMENT_RESERVE_BYTES = 16 << 10
_KEY = b"QUORUMQ_KEY"
_KEY_FILE = b"QUORUMQ_KEY_FILE"


async def execute(command: str, record: ConsumedRecord) -> int:
    """Returns the exit code, or -N after signal N. Raises OSError if the shell cannot start."""
    environment = _environment(command, record)
    with contextlib.ExitStack() as files:
        if record.key is not None:
            key = files.enter_context(NamedTemporaryFile(prefix="quorumq-key-", delete=False))
            # The command may move or delete the file.
            files.callback(Path(key.name).unlink, missing_ok=True)
            key.write(record.key)
            key.close()
            environment[_KEY_FILE] = os.fsencode(key.name)
        # A pipe would break if the command exited without reading it.
        with TemporaryFile() as value:
            value.write(record.value or b"")
            value.seek(0)
            # In a separate session, the command does not receive the terminal's Ctrl-C directly.
            process = await asyncio.create_subprocess_shell(
                command, stdin=value, env=environment, start_new_session=True
            )
        try:
            return await process.wait()
        except asyncio.CancelledError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
            await process.wait()
            raise


def may_overflow_arguments(record: ConsumedRecord) -> bool:
    """Returns whether a command such as `handle "$(cat)"` could fail on this record's size."""
    return len(record.key or b"") + len(record.value or b"") > _ARGUMENT_RESERVE_BYTES


def _environment(command: str, record: ConsumedRecord) -> dict[bytes, bytes]:
    environment = {
        **{name: value for name, value in os.environb.items() if name not in (_KEY, _KEY_FILE)},
        b"QUORUMQ_TOPIC": record.topic.encode(),
        b"QUORUMQ_PARTITION": b"%d" % record.partition,
        b"QUORUMQ_OFFSET": b"%d" % record.offset,
        b"QUORUMQ_DELIVERY_COUNT": b"%d" % record.delivery_count,
        b"QUORUMQ_FAILED_ATTEMPTS": b"%d" % record.failed_attempts,
        b"QUORUMQ_TOMBSTONE": b"%d" % (record.value is None),
    }
    if record.key is None:
        return environment
    used = len(os.fsencode(command)) + sum(
        len(name) + len(value) + _ENTRY_OVERHEAD_BYTES for name, value in environment.items()
    )
    available = min(_ENTRY_BYTES_MAX, os.sysconf("SC_ARG_MAX") - used - _ARGUMENT_RESERVE_BYTES)
    if b"\0" not in record.key and len(_KEY + b"=\0") + len(record.key) <= available:
        environment[_KEY] = record.key
    elif _KEY_FILE.decode() not in command:
        cause = "contains a NUL byte" if b"\0" in record.key else f"has {len(record.key)} bytes"
        failures.warn(
            f"the key of record {record.partition}:{record.offset} {cause}, so QUORUMQ_KEY is not"
            " set; read the key from the file named by QUORUMQ_KEY_FILE"
        )
    return environment
