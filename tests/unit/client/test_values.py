"""Tests that text, plain data, dataclasses and models can be sent wherever bytes can."""

import json
import subprocess
import sys
from dataclasses import dataclass
from datetime import date

import pytest
from pydantic import BaseModel, Field

from quorumq.testing import MemoryBroker


@dataclass
class Order:
    id: int
    due: date


class Customer(BaseModel):
    full_name: str = Field(alias="fullName")


BODIES = [
    (b"\xff", b"\xff"),
    (bytearray(b"raw"), b"raw"),
    (None, None),
    ("café", "café".encode()),
    ("", b""),
    (0, b"0"),
    ({"a": [1, None, True]}, b'{"a":[1,null,true]}'),
    ([float("nan")], b'["NaN"]'),
    (Order(7, date(2027, 1, 5)), b'{"id":7,"due":"2027-01-05"}'),
    ([Customer(fullName="Ada")], b'[{"fullName":"Ada"}]'),
]


@pytest.fixture
async def client():
    async with MemoryBroker() as broker, await broker.connect() as client:
        await client.admin.create_topic("t")
        yield client


async def test_clients_producers_and_transactions_convert_values(client):
    for value, _ in BODIES:
        await client.send("t", value)
    async with client.producer("t") as producer:
        for value, _ in BODIES:
            producer.send(value, key=b"k")
    async with client.transaction() as tx:
        for value, _ in BODIES:
            tx.send("t", value)
    stored = [record.value async for record in client.reader("t", follow=False)]
    assert stored == [body for _, body in BODIES] * 3


async def test_a_value_is_copied_when_it_is_buffered(client):
    order = {"id": 1}
    async with client.producer("t") as producer:
        producer.send(order)
        order["id"] = 2
    assert json.loads((await anext(client.reader("t"))).value) == {"id": 1}


async def test_what_cannot_be_json_is_not_sent(client):
    circular = []
    circular.append(circular)
    for value in ({"a": object()}, {"a": b"\xff"}, circular):
        with pytest.raises(TypeError, match=r"^value must be .* convertible to JSON"):
            await client.send("t", value)
    assert (await client.send("t", "first")).offset == 0


WITHOUT_PYDANTIC = """
import sys
sys.modules["pydantic"] = sys.modules["pydantic_core"] = None
from quorumq.values import encode_value
print(encode_value("text"))
encode_value({})
"""


def test_only_json_needs_the_extra():
    result = subprocess.run(
        [sys.executable, "-c", WITHOUT_PYDANTIC], capture_output=True, text=True
    )
    assert result.stdout == "b'text'\n"
    assert "the extra `json`" in result.stderr
