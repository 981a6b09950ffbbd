"""Answers requests for the price of an item."""

import asyncio

from pydantic import BaseModel, PositiveInt

import quorumq

CENTS_PER_ITEM = {"teapot": 1250, "cup": 300}


class Quote(BaseModel):
    item: str
    quantity: PositiveInt


class Price(BaseModel):
    cents: int


runner = quorumq.Runner()


@runner.handler("quotes", "pricing", replies=True, declare=True, concurrency=10)
async def price(quote: Quote) -> Price:
    if quote.item not in CENTS_PER_ITEM:
        raise LookupError(f"no such item: {quote.item}")  # The requester receives this.
    return Price(cents=CENTS_PER_ITEM[quote.item] * quote.quantity)


if __name__ == "__main__":
    asyncio.run(runner.run())
