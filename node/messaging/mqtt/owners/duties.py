"""Publishes the wills and closes the sessions of ended connections, with retries."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from itertools import count
from typing import NamedTuple

from node.base.background.timing import RETRY_S, backoff_s
from node.base.rpc.errors import refused_of

logger = logging.getLogger(__name__)

_AT_ONCE_MAX = 256  # of each kind; the death of a node makes thousands due together
_PAUSE_S_MAX = 10.0


class DueWill(NamedTuple):
    """A will to publish. `epoch` identifies it among the wills of its client. With `is_repeat`,
    an earlier attempt may have published it."""

    namespace: str
    client_id: str
    data: bytes
    epoch: int
    is_repeat: bool
    owner: str  # of the client id


# Both raise RequestRefused. The second gets a namespace, a client id and the epoch of a connection
# that may not have closed its session.
PublishWill = Callable[[DueWill], Awaitable[object]]
CloseSession = Callable[[str, str, int], Awaitable[object]]


class Duties:
    """Does this work for all client id coordinators that one node leads. A `key` is
    NAMESPACE/CLIENT_ID. The methods return when the work is done or permanently refused."""

    def __init__(self, publish_will: PublishWill, close_session: CloseSession) -> None:
        self._publish_will = publish_will
        self._close_session = close_session
        self._will_slots = asyncio.Semaphore(_AT_ONCE_MAX)
        self._session_slots = asyncio.Semaphore(_AT_ONCE_MAX)

    async def publish_will(
        self, key: str, data: bytes, epoch: int, owner: str, *, is_repeat: bool
    ) -> None:
        namespace, _, client_id = key.partition("/")

        async def publish(failures: int) -> None:
            will = DueWill(namespace, client_id, data, epoch, is_repeat or failures > 0, owner)
            async with self._will_slots:
                await self._publish_will(will)

        await _retry_until_final(publish, "publish the will", key)

    async def close_session(self, key: str, epoch: int) -> None:
        namespace, _, client_id = key.partition("/")

        async def close(_failures: int) -> None:
            async with self._session_slots:
                await self._close_session(namespace, client_id, epoch)

        await _retry_until_final(close, "close the session", key)


async def _retry_until_final(
    attempt: Callable[[int], Awaitable[None]], what: str, key: str
) -> None:
    for failures in count():
        try:
            return await attempt(failures)
        except Exception as error:  # `refused_of` logs a bug, which must not stop the node.
            refused = refused_of(error)
        is_final = refused.error.outcome_known and not refused.error.retriable
        if is_final or refused.reason == "INTERNAL":
            logger.warning("cannot %s of MQTT client %r: %s", what, key, refused)
            return
        await asyncio.sleep(backoff_s(failures + 1, RETRY_S, _PAUSE_S_MAX))
