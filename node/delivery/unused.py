"""Decides when an unused resource expires, and deletes expired resources.

Each kind of resource measures its own idle time, because the evidence of use differs: consumers and
pulls for a queue, positions for a subscription, members for a Kafka group, and the heartbeats of
its node for an exclusive queue.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping

from cluster.api import ControllerUnavailable, NotLeader
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import AT_ONCE_MAX, ask_all

logger = logging.getLogger(__name__)


def expires_in_ms(period_ms: int, idle_ms: int, *, grace_ms: int = 0) -> int:
    """Returns how much longer a resource may stay idle, or 0 if it has expired.

    `grace_ms` is the time that clients still have to return after an election or an outage.
    """
    return max(0, period_ms - idle_ms, grace_ms)


async def reap[T](
    kind: str,
    expired: Mapping[str, T],
    delete: Callable[[T], Awaitable[object]],
    *,
    at_once: int = AT_ONCE_MAX,
) -> None:
    """Deletes resources, which are given by name. The caller's next scan finds those that remain.

    `delete` must check that its resource is still unused. After it has raised
    ControllerUnavailable, no further deletion begins, because each would wait for its timeout.
    """
    is_available = True

    async def attempt(name: str) -> None:
        nonlocal is_available
        try:
            if is_available:
                await delete(expired[name])
        except ControllerUnavailable:
            is_available = False
        except (RequestRefused, NotLeader) as refused:
            logger.info("the unused %s %s stays for now: %s", kind, name, refused)

    await ask_all(list(expired), attempt, at_once=at_once)
