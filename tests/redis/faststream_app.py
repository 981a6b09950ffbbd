"""A FastStream application. It takes the URLs of two nodes and a key, and prints what it received.

One subscriber belongs to a group and forwards each order to a second stream, which another reads.
The reply to a request returns through Pub/Sub.
"""

import asyncio
import sys

from faststream.redis import RedisBroker, StreamSub


async def main(first_url: str, second_url: str, key: str) -> None:
    workers, shop = RedisBroker(first_url, logger=None), RedisBroker(second_url, logger=None)
    receipts: asyncio.Queue[str] = asyncio.Queue()

    @workers.subscriber(stream=StreamSub(key, group="workers", consumer="ann"))
    @workers.publisher(stream=f"{key}:receipts")
    async def charge(order: dict) -> str:
        return f"charged {order['item']}"

    @shop.subscriber(stream=StreamSub(f"{key}:receipts", last_id="0"))
    async def collect(receipt: str) -> None:
        receipts.put_nowait(receipt)

    @workers.subscriber(stream=StreamSub(f"{key}:prices", last_id="0"))
    @workers.subscriber(f"{key}:prices")
    async def quote(item: str) -> str:
        return f"{item} costs {len(item)}"

    async with workers, shop:
        await workers.start()
        await shop.start()
        for item in ("tea", "cups", "kettle"):
            await shop.publish({"item": item}, stream=key)
            print(await receipts.get())
        print(await (await shop.request("tea", stream=f"{key}:prices")).decode())
        print(await (await shop.request("cups", channel=f"{key}:prices")).decode())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
