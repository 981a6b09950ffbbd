"""Typed values: their bodies, codecs, invalid bodies, and sending without a producer."""

import asyncio
import json

from tests.languages.runners import (
    create_queue,
    end_job,
    handler,
    next_job,
    order,
    send_value,
    serving,
    stored,
)
from tests.languages.steps import fails, in_parallel, until_drained

LARGEST = 2**63 - 1
INVALID_ORDERS = [
    None,
    b"",
    b"null",
    b"[]",
    b"{}",
    b'{"id": "a"}',
    b'{"id": "a", "cents": null}',
    b'{"id": "a", "cents": 1',
    b'{"id": "a", "cents": 1} {}',
    b'{"id": "a", "cents": 12.5}',
    b'{"id": "a", "cents": "12.50 EUR"}',
    b'{"id": "a", "cents": {}}',
    b'{"id": ["a"], "cents": 1}',
    b'{"id": "caf\xe9", "cents": 1}',
]


async def test_the_body_of_each_kind_of_value(library, observer):
    await library.create_topic()
    values = [{"bytes": b"\xff\x00"}, {"text": 'a "語"'}, {}, order(LARGEST, name="語 <😀>")]
    results = [await send_value(library, value, key=b"k") for value in values]
    assert [result["offset"] for result in results] == [0, 1, 2, 3]
    *plain, last = await stored(observer, library.topic)
    assert [record.value for record in plain] == [b"\xff\x00", 'a "語"'.encode(), None]
    assert json.loads(last.value) == {"id": "語 <😀>", "cents": LARGEST}
    assert (last.key, list(last.headers)) == (b"k", [])


async def test_every_library_reads_what_the_others_write(libraries, observer):
    orders = [order(-LARGEST, name=f"{one.language} \u2028😀") for one in libraries]

    async def scenario(library):
        await create_queue(observer, library.topic)
        for sender, value in zip(libraries, orders, strict=True):
            await send_value(sender, value, topic=library.topic)
        async with serving(library, handler(library.topic)) as runner:
            for value in orders:
                job = await next_job(runner)
                assert job["value"] == value
                await end_job(runner, job)
        await until_drained(observer, library.topic)

    await asyncio.gather(*(library.connect() for library in libraries))
    await in_parallel(libraries, scenario)


async def test_an_invalid_body_becomes_a_dead_letter_at_once(library, observer):
    letters = f"{library.topic}-dead"
    await observer.admin.create_topic(letters)
    await create_queue(observer, library.topic, dead_letter_topic=letters, retry_delay_ms=60_000)
    valid = b'\xef\xbb\xbf {"note": {"new": [1]}, "cents": 7, "id": "ok"}\r\n'
    await library.produce([{"value": body} for body in (*INVALID_ORDERS, valid)])

    async with serving(library, handler(library.topic)) as runner:
        job = await next_job(runner)
        await end_job(runner, job)
        assert job["value"] == order(7, name="ok")
        await until_drained(observer, library.topic)

    found = await stored(observer, letters)
    assert sorted((letter.value for letter in found), key=INVALID_ORDERS.index) == INVALID_ORDERS
    for letter in found:
        kind, _, cause = letter.header_map["quorumq-dead-letter-reason"].partition(": ")
        assert (kind, bool(cause)) == ("InvalidBody", True), letter


async def test_text_must_be_utf_8_and_bytes_may_be_anything(library, observer):
    letters, raw = f"{library.topic}-dead", f"{library.topic}-raw"
    await observer.admin.create_topic(letters)
    await create_queue(observer, library.topic, dead_letter_topic=letters)
    await create_queue(observer, raw)
    for body in (b"caf\xe9", "café".encode()):
        await observer.send(library.topic, body)
    await observer.send(raw, b"\xff")

    async with serving(library, handler(library.topic, "text"), handler(raw, "bytes")) as runner:
        values = []
        for _ in range(2):
            job = await next_job(runner)
            values.append(job["value"])
            await end_job(runner, job)
    assert sorted(values, key=str) == [{"bytes": "/w=="}, {"text": "café"}]
    assert [letter.value for letter in await stored(observer, letters, 1)] == [b"caf\xe9"]


async def test_another_codec_replaces_json(library, observer):
    letters = f"{library.topic}-dead"
    await observer.admin.create_topic(letters)
    await create_queue(observer, library.topic, dead_letter_topic=letters)
    await library.connect(codec="csv")
    await send_value(library, {"text": "no order"})
    await send_value(library, order(5, name="o-9"))
    assert [one.value for one in await stored(observer, library.topic)] == [b"no order", b"o-9,5"]

    async with serving(library, handler(library.topic)) as runner:
        job = await next_job(runner)
        await end_job(runner, job)
    assert job["value"] == order(5, name="o-9")
    (letter,) = await stored(observer, letters, 1)
    assert letter.header_map["quorumq-dead-letter-reason"].startswith("InvalidBody: ")


async def test_single_sends_follow_a_topic_that_appears_and_is_replaced(library, observer):
    with fails("NotFound", "TOPIC_NOT_FOUND", outcome_known=True):
        await send_value(library, order())
    for _ in range(2):
        await observer.admin.create_topic(library.topic)
        sends = [send_value(library, order(cents), dedup_id=str(cents % 50)) for cents in range(60)]
        results = await asyncio.gather(*sends)
        assert sum(result["duplicate"] for result in results) == 10
        assert len(await stored(observer, library.topic)) == 50
        await observer.admin.delete_topic(library.topic)

    await library.client.call("close")
    with fails("Closed"):
        await send_value(library, order())


async def test_a_single_send_ends_at_its_timeout(intercepted, interceptor):
    await intercepted.create_topic()
    await send_value(intercepted, order())
    interceptor.on_response["ProduceStream"] = lambda _: None
    interceptor.on_response["Produce"] = lambda _: None
    with fails("DeliveryTimeout", "DELIVERY_TIMEOUT", outcome_known=False):
        await send_value(intercepted, order(), timeout_ms=300)
    interceptor.reset()
    intercepted.adapter.process.kill()  # Closing would wait for the record.
    await intercepted.adapter.process.wait()
