"""Publishes the messages that a queue has given up through its dead-letter exchange."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.observability.counters import NodeCounters
from node.records.deaths import add_death, cycle_queues
from node.records.headers import remove_headers
from node.records.ingest import RESERVED_PREFIX
from node.routing.origin import exchange_of
from node.rpc.errors import RequestRefused
from quorumq.v1.queues_pb2 import Death, DeathReason
from quorumq.v1.records_pb2 import Record

logger = logging.getLogger(__name__)

PENDING_BYTES_MAX = 32 << 20
_RECORD_OVERHEAD_BYTES = 512
_RECORDS_AT_ONCE = 1_000
# The queue is full, or can never store the record. An operator can remove any other obstacle.
_FINAL = frozenset({"QUOTA", "RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH"})

# A record whose subject is its routing key, and the names of the queues that must not receive it.
Outgoing = tuple[Record, set[str]]
# Takes a namespace and an exchange, and returns the refusal of each record, if any.
Republish = Callable[[str, str, Sequence[Outgoing]], Awaitable[list[RequestRefused | None]]]


def dead_letter(
    record: Record, queue: str, reason: DeathReason, at_ms: int, routing_key: str | None
) -> Outgoing:
    """Turns the record into the message that the dead-letter exchange routes."""
    death = Death(
        queue=queue,
        reason=reason,
        first_at_ms=at_ms,
        exchange=exchange_of(record),
        routing_keys=[record.subject],
    )
    history = add_death(record, death)
    # A record from a dead-letter topic has such headers.
    remove_headers(record, lambda name: name.startswith(RESERVED_PREFIX))
    if routing_key is not None:
        record.subject = routing_key
    record.dedup_id = ""  # The next queue would take a returning message for a repeat.
    return record, cycle_queues(history)


class DeadLetterRouter:
    """Serves all queues of a node.

    `names_of` returns the namespace and the name of the queue that has a subscription id.
    """

    def __init__(
        self,
        republish: Republish,
        names_of: Callable[[str], tuple[str, str] | None],
        tasks: TaskGroup,
        wall_ms: Callable[[], int],
        counters: NodeCounters,
    ) -> None:
        self._counters = counters
        self.names_of = names_of
        self._republish = republish
        self._tasks = tasks
        self._wall_ms = wall_ms
        # By namespace and exchange, so that a slow exchange delays no other.
        self._pending: dict[tuple[str, str], deque[tuple[Outgoing, int]]] = {}
        self._pending_bytes = 0
        self._is_full = False

    async def route(self, namespace: str, exchange: str, letters: Sequence[Outgoing]) -> None:
        """Raises RequestRefused if the call should be repeated, with the same dedup ids.

        A letter is dropped if it has no route, or if a queue is full or refuses its content.
        """
        refusals = [one for one in await self._republish(namespace, exchange, letters) if one]
        for refused in refusals:
            if refused.error.retriable or refused.reason not in _FINAL:
                raise refused
        self._counters.lost_dead_letters += len(refusals)
        if unexpected := [refused for refused in refusals if refused.reason != "QUOTA"]:
            text = "exchange %r of namespace %s dropped %d dead letters: %s"
            logger.warning(text, exchange, namespace, len(unexpected), unexpected[0])

    @property
    def has_room(self) -> bool:
        """Returns whether `submit` accepts a record of any size."""
        return self._pending_bytes < PENDING_BYTES_MAX // 4

    def submit(
        self,
        namespace: str,
        queue: str,
        records: Sequence[Record],
        reason: DeathReason,
        *,
        exchange: str,
        routing_key: str | None,
    ) -> None:
        """Routes records that no partition stores, in order and at most once.

        The records are not modified. Those beyond PENDING_BYTES_MAX are dropped.
        """
        if (pending := self._pending.get((namespace, exchange))) is None:
            try:
                self._tasks.start(self._route_pending(namespace, exchange), name="dead letters")
            except TaskGroupClosing:
                return
            pending = self._pending[namespace, exchange] = deque()
        now_ms = self._wall_ms()
        for place, record in enumerate(records):
            data = record.SerializeToString()
            size = len(data) + _RECORD_OVERHEAD_BYTES
            if self._pending_bytes + size > PENDING_BYTES_MAX:
                if not self._is_full:
                    logger.warning("dead letters of queue %r are dropped: too many wait", queue)
                self._is_full = True
                self._counters.lost_dead_letters += len(records) - place
                return
            self._pending_bytes += size
            letter = dead_letter(Record.FromString(data), queue, reason, now_ms, routing_key)
            pending.append((letter, size))

    async def _route_pending(self, namespace: str, exchange: str) -> None:
        pending = self._pending[namespace, exchange]
        while pending:
            taken = [pending.popleft() for _ in range(min(len(pending), _RECORDS_AT_ONCE))]
            try:
                await self.route(namespace, exchange, [letter for letter, _ in taken])
            except RequestRefused as refused:
                self._counters.lost_dead_letters += len(taken)
                logger.warning("dead letters for exchange %r may be lost: %s", exchange, refused)
            self._pending_bytes -= sum(size for _, size in taken)
        del self._pending[namespace, exchange]
        self._is_full &= self._pending_bytes > 0
