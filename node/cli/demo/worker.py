"""A worker of the queue subscription: `python -m node.cli.demo.worker SERVERS NAME TALLY RECORDS`.

Ends when its standard input does, and so with the demo.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # a killed node is no news here

import uvloop

from cluster.tasks import TaskGroup
from node.cli.demo.source import POISON_KEY
from node.cli.demo.tally import Tally
from quorumq import ConsumedRecord, Consumer, connect

TOPIC = "standard-library"
SUBSCRIPTION = "workers"
PARTITIONS = 6
SESSION_TIMEOUT_MS = 6_000  # others get what a killed worker held after this time
WINDOW_RECORDS = 5_000  # the work is light
_RETRIED_EVERY = 1_000  # offsets: the first attempt at one of so many fails


def process(record: ConsumedRecord, tally: Tally) -> None:
    """Updates the tally before settling, so that a kill in between shows as repeated work."""
    if record.offset % _RETRIED_EVERY == 0 and not record.failed_attempts:
        tally.retried[record.partition][record.offset] += 1
        record.retry(delay_ms=100, reason="the first attempt at this record always fails")
        return
    tally.finished[record.partition][record.offset] += 1
    if record.key == POISON_KEY:
        record.dead_letter(reason="no worker can process this record")
    else:
        record.ack()


async def work(servers: str, name: str, tally: Tally) -> None:
    async with (
        await connect(servers) as client,
        client.consumer(
            TOPIC,
            SUBSCRIPTION,
            name=name,
            window_records=WINDOW_RECORDS,
            session_timeout_ms=SESSION_TIMEOUT_MS,
        ) as consumer,
        TaskGroup(name) as background,
    ):
        background.start(_stop_with_input(consumer), name="input")
        async for record in consumer:
            process(record, tally)


async def _stop_with_input(consumer: Consumer) -> None:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    await reader.read()
    consumer.stop()


def main() -> None:
    servers, name, path, records = sys.argv[1:]
    tally = Tally(Path(path), partitions=PARTITIONS, records=int(records))
    uvloop.run(work(servers, name, tally))


if __name__ == "__main__":
    main()
