"""Reads the event log of a simulated node."""

import pytest

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from quorumq.v1.events_pb2 import ListEventsRequest
from quorumq.v1.queues_pb2 import GetQueueRequest


def native():
    return RequestContext(is_call=True)


async def events(api, who=native, **filters):
    """Returns all pages, oldest first."""
    request, found = ListEventsRequest(**filters), []
    while True:
        page = await api.admin.list_events(request, who())
        found += page.events
        request.page_token = page.next_page_token
        if not request.page_token:
            return found[::-1]


async def history(api, who=native, **filters):
    return [(one.operation, one.messages) for one in await events(api, who, **filters)]


async def why_missing(api, queue):
    with pytest.raises(RequestRefused, match="SUBSCRIPTION_NOT_FOUND") as caught:
        await api.queues.get_queue(GetQueueRequest(name=queue), native())
    return caught.value.error.message
