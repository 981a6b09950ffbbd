"""Tests that a search reads the JSON body that each protocol has stored."""

import json

import pytest

from node.api.context import RequestContext
from node.base.filters.cel import search_filter
from node.protocols.amqp10.performatives import ACCEPTED
from quorumq.v1.admin_pb2 import BrowseRecordsRequest
from tests.simulation.amqp10.client import address_of
from tests.simulation.matrix import creators
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.senders import SENDERS


@pytest.mark.longer
@with_every_client
async def test_the_body_of_every_sender_is_searched(clients):
    queue = await creators.openwire(clients, "q")
    for number, send in enumerate(SENDERS):
        await send(clients, queue, json.dumps({"id": number, "to": "Zoë 🙂"}, ensure_ascii=False))
    request = BrowseRecordsRequest(topic=queue.topic, subscription=queue.subscription)
    page = await clients.api.admin.browse_records(request, RequestContext())
    for number, send in enumerate(SENDERS):
        wanted = search_filter(f"body.id == {number} && body.to == 'Zoë 🙂'")
        assert [wanted(one.record) for one in page.records].count(True) == 1, send


@pytest.mark.longer
@with_every_client
async def test_the_string_of_an_amqp_value_section_is_searched(clients):
    queue = await creators.openwire(clients, "q")
    sender = await clients.amqp10.sender(address_of(queue.name))
    for number, length in (7, 1), (8, 1), (7, 300):  # Strings of 256 bytes have another encoding.
        text = json.dumps({"id": number, "to": "ë" * length}, ensure_ascii=False)
        assert await sender.send(text) == ACCEPTED
    request = BrowseRecordsRequest(
        topic=queue.topic,
        subscription=queue.subscription,
        filter="body.id == 7 && body.to.startsWith('ë')",
    )
    page = await clients.api.admin.browse_records(request, RequestContext())
    assert [one.offset for one in page.search.matches] == [0, 2]
