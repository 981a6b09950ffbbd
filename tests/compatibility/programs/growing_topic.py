"""Keeps a producer and a queue consumer open while their topic grows, and prints
what was sent, consumed and finally read. It uses the client library on the path."""

import asyncio
import json
import sys

from quorumq import connect

KEYS = 20


async def main(servers: str, topic: str) -> None:
    sent: list[int] = []
    consumed: list[int] = []
    async with await connect(servers) as client:
        async with (
            client.producer(topic) as producer,
            client.consumer(topic, "workers") as consumer,
        ):

            async def exchange() -> None:
                for number in range(len(sent), len(sent) + 5 * KEYS):
                    producer.send(b"%d" % number, key=b"%d" % (number % KEYS))
                    sent.append(number)
                await producer.flush()
                while len(consumed) < len(sent):
                    record = await anext(consumer)
                    consumed.append(int(record.value or b""))
                    record.ack()

            await exchange()
            growing = asyncio.ensure_future(client.admin.alter_topic(topic, partitions=5))
            while not growing.done():
                await exchange()
            await growing
            await exchange()
            async with await connect(servers) as other:
                await other.send(topic, b"-1", key=b"added", partition=4)
            sent.append(-1)
            await exchange()
        async with await connect(servers) as other:
            kept = [int(one.value or b"") async for one in other.reader(topic, follow=False)]
    print(json.dumps({"sent": sent, "consumed": consumed, "kept": kept}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
