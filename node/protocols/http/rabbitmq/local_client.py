"""Lets code that is written for the client library run inside the node, as one request's caller."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import cast

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.rpc_calls import api_call
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from quorumq.admin import Admin
from quorumq.channel import Method
from quorumq.connection import Connection
from quorumq.errors import from_message
from quorumq.mqtt import Mqtt
from quorumq.policies import Policies
from quorumq.routing import Routing
from quorumq.schedules import Schedules
from quorumq.security import Security
from quorumq.values import JSON

_RETRY_MS_MIN = 100


class LocalClient:
    """Has some services of `quorumq.Client`, which call the broker API directly.

    Each call is authorized and audited like any other. For `retry_s`, it is repeated if it has had
    no effect and may yet succeed, as the client library does.
    """

    def __init__(self, api: BrokerApi, context: RequestContext, *, retry_s: float = 0) -> None:
        connection = cast("Connection", _LocalConnection(api, context, retry_s))
        self.admin = Admin(connection)
        self.mqtt = Mqtt(connection)
        self.policies = Policies(connection)
        self.routing = Routing(connection)
        self.schedules = Schedules(connection)
        self.security = Security(connection)


class _LocalConnection:
    codec = JSON

    def __init__(self, api: BrokerApi, context: RequestContext, retry_s: float) -> None:
        self._retry_s = retry_s
        self._api = api
        self._context = context

    async def call[Q, R](self, method: Method[Q, R], request: Q, *, timeout_s: float) -> R:
        """Raises a QuorumqError whose cause is the RequestRefused."""
        serve = api_call(self._api, method.path)
        deadline = Deadline(self._retry_s)
        while True:
            try:
                # Without a deadline, each call gets the broker's default time.
                return cast("R", await serve(request, replace(self._context, deadline=None)))
            except RequestRefused as refused:
                error = refused.error
                pause_s = max(error.retry_after_ms, _RETRY_MS_MIN) / 1000
                if not (error.retriable and error.outcome_known) or deadline.left_s() < pause_s:
                    raise from_message(error) from refused
            await asyncio.sleep(pause_s)

    def created(self, topic: str) -> None:
        """Does nothing, because there is no cache of topics."""
