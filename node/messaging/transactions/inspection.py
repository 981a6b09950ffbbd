"""Finds, describes and aborts transactions, both for operators and to remove orphans.

A coordinator has a *row* for each transactional id or session, which holds its latest transaction.
The key of a transactional id is `namespace/id`. A row is *idle* if its transaction has finished.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from node.base.background.timing import every
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.paging import PAGE_SIZE_MAX, after_of, page_size, token_of
from node.messaging.transactions.coordinators import Caller, Coordinators
from node.messaging.transactions.participants import Participants
from node.partition.commands import TransactionRef
from node.partition.coordinator import rows
from node.partition.coordinator.rows import transaction_id
from node.partition.coordinator.table import BUCKETS
from node.store.metadata.coordinator_placement import group_among
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1 import transactions_pb2 as own
from quorumq.v1 import transactions_pb2 as pb

_TRANSACTION_ID = re.compile(r"([1-9][0-9]{0,15})-([1-9][0-9]{0,15})")
_ROWS_PER_TURN = 1_000
_LIST_TIMEOUT_S = 3.0  # A listing leaves out a coordinator that takes longer.

Visibility = Callable[[own.CoordinatorRow], bool]

logger = logging.getLogger(__name__)

SWEEP_EVERY_S = 15.0


class Found(NamedTuple):
    """A row, with the node that leads its coordinator."""

    row: own.CoordinatorRow
    participant_count: int
    node_id: int


class TransactionInspector:
    """Reads the coordinators linearizably. Its methods raise RequestRefused."""

    def __init__(self, router: PartitionRouter, coordinators: Coordinators) -> None:
        self._router = router
        self._coordinators = coordinators
        self._find = router.offer("transaction.find", self._find_here)

    async def find(
        self, query: own.FindRowsRequest, deadline: Deadline
    ) -> tuple[list[Found], list[RequestRefused]]:
        """Returns the rows by key, and the errors of the coordinators that did not answer."""
        group_ids = await self._coordinators.placement.existing(deadline)
        if query.key and group_ids:
            group_ids = (group_among(group_ids, query.key),)
        answers = await self._router.ask_all(group_ids, self._find, query, deadline)
        found = [
            Found(one.row, one.participant_count, answer.node_id)
            for answer in answers
            if not isinstance(answer, RequestRefused)
            for one in answer.rows
        ]
        found.sort(key=lambda one: one.row.key)
        return found, [answer for answer in answers if isinstance(answer, RequestRefused)]

    async def page(
        self, request: pb.ListTransactionsRequest, is_visible: Visibility, call: Call
    ) -> pb.ListTransactionsResponse:
        """Lists transactions by key. It reads on until it has one visible row more than the page
        holds, which shows that another page follows."""
        size = page_size(request.page_size)
        deadline = Deadline.of(call)
        if request.older_than_ms < 0:
            raise bad_request("older_than_ms", "is negative")
        query = own.FindRowsRequest(
            includes_idle=request.include_idle,
            older_than_ms=request.older_than_ms,
            id_prefix=request.prefix,
            after_key=after_of(request.page_token) or "",
            count_max=PAGE_SIZE_MAX + 1,
        )
        response = pb.ListTransactionsResponse()
        shown: list[Found] = []
        while len(shown) <= size:
            found, errors = await self.find(
                query, Deadline(min(_LIST_TIMEOUT_S, deadline.left_s()))
            )
            response.unavailable_coordinators = max(response.unavailable_coordinators, len(errors))
            # Each coordinator returns up to `count_max` rows, so the merged list may have gaps
            # after that many.
            shown += (one for one in found[: query.count_max] if is_visible(one.row))
            if len(found) < query.count_max:
                break
            query.after_key = found[query.count_max - 1].row.key
        response.transactions.extend(self.info(one, call) for one in shown[:size])
        if len(shown) > size:
            response.next_page_token = token_of(shown[size - 1].row.key)
        return response

    async def one(
        self, key: str, transaction_id: str, is_visible: Visibility, deadline: Deadline
    ) -> Found:
        """Returns the row with `key`, or without a key the row of an unfinished transaction."""
        query = own.FindRowsRequest(key=key, includes_idle=bool(key), with_participants=True)
        if not key:
            if (numbers := _TRANSACTION_ID.fullmatch(transaction_id)) is None:
                raise bad_request("transaction_id", "must have the form PRODUCER-NUMBER")
            query.producer_id, query.number = map(int, numbers.groups())
        found, errors = await self.find(query, deadline)
        if found and is_visible(found[0].row):
            return found[0]
        if errors and not found:
            raise errors[0]
        text = f"transactional id {key}" if key else f"unfinished transaction {transaction_id}"
        raise RequestRefused("TRANSACTION_NOT_FOUND", f"there is no {text}")

    async def abort(self, found: Found, deadline: Deadline) -> Found:
        """Aborts the transaction unless it is decided, and returns the updated row."""
        row = found.row
        number = found.row.transaction.number
        if rows.is_undecided(row.transaction):
            command = self._coordinators.command(Caller(row.key))
            command.abort.number = number
            command.abort.message = "an operator aborted it"
            latest = (await self._coordinators.ask(command, deadline)).transaction
            if latest.number != number:
                raise RequestRefused("OPERATION_CONFLICT", "the transaction has ended meanwhile")
            row.transaction.CopyFrom(latest)
        if row.transaction.state in rows.COMMITS and not row.is_unused:
            raise RequestRefused("OPERATION_CONFLICT", "the transaction has committed")
        is_finished = row.transaction.state not in rows.UNFINISHED
        return found._replace(participant_count=0) if is_finished else found

    def info(self, found: Found, call: Call) -> pb.TransactionInfo:
        row = found.row
        catalog = self._router.catalog
        info = pb.TransactionInfo(
            state=rows.EMPTY,
            principal=row.owner,
            producer_id=row.producer.producer_id,
            epoch=row.producer.epoch,
            timeout_ms=row.timeout_ms,
            coordinator_node_id=found.node_id,
        )
        if not rows.is_session(row.key):
            info.namespace, _, info.transactional_id = row.key.partition("/")
        latest = row.transaction
        if latest.state in rows.UNFINISHED or (latest.state and not row.is_unused):
            info.transaction_id = rows.transaction_id(latest.producer_id, latest.number)
            info.state = rows.OPEN if rows.is_undecided(latest) else latest.state
            info.started_at_ms = latest.started_ms
            info.timeout_ms = latest.timeout_ms
            info.participant_count = found.participant_count
            info.abort_reason = latest.abort_message
        for place in map(catalog.place_of, latest.participants):
            topic, partition = "", 0  # for a deleted topic, or one that the caller may not see
            if place is not None and call.may_list(place[0]):
                topic, partition = place
            info.participants.add(topic=topic, partition=partition)
        return info

    async def _find_here(
        self, local: LocalReplica, query: own.FindRowsRequest
    ) -> own.FindRowsResponse:
        await local.group.read_index()
        table = local.store.machine.coordinator
        now_ms = local.store.stamp().wall_time_ms
        matches: list[own.CoordinatorRow] = []
        if query.key or not query.includes_idle:
            # Every unfinished transaction is in `due_ms`, which saves a scan of all rows.
            keys = [query.key] if query.key else list(table.due_ms)
            matches += _matching(map(table.row, keys), query, now_ms)
        else:
            scanned_in_turn = 0
            for bucket in range(BUCKETS):
                candidates = list(table.rows_in(bucket))
                matches += _matching(candidates, query, now_ms)
                scanned_in_turn += len(candidates)
                if scanned_in_turn >= _ROWS_PER_TURN:
                    matches = _first_by_key(matches, query)
                    scanned_in_turn = 0
                    await asyncio.sleep(0)
        response = own.FindRowsResponse(
            node_id=self._router.catalog.machine_of(self._router.node_id)
        )
        for row in _first_by_key(matches, query):
            count = len(row.transaction.participants)
            if not query.with_participants:
                del row.transaction.participants[:]
            response.rows.add(row=row, participant_count=count)
        return response


@dataclass(eq=False)
class OrphanSweeper:
    """Aborts *orphans*: transactions that are open in a partition, but that no coordinator knows.

    A forced recovery can lose a coordinator's row or a participant's end of a transaction. The
    orphan would then hold back the partition's readers for ever.

    The sweeper checks the transactions that stay open from one sweep to the next. A coordinator
    logs a transaction before any partition opens it, and keeps it until all have ended it. Aborting
    one that no coordinator has is therefore either necessary or without effect.
    """

    router: PartitionRouter
    inspector: TransactionInspector
    participants: Participants

    async def run(self) -> None:
        open_before: dict[tuple[int, TransactionRef], None] = {}
        async for _ in every(SWEEP_EVERY_S):
            open_now = {
                (local.group_id, one.ref): None
                for local in self.router.led()
                for one in local.store.machine.transactions.open.values()
                if not self.router.catalog.is_filled(local.topic)
            }
            if suspects := [one for one in open_now if one in open_before]:
                with suppress(RequestRefused):
                    await self._sweep(suspects)
            open_before = open_now

    async def _sweep(self, suspects: list[tuple[int, TransactionRef]]) -> None:
        found, errors = await self.inspector.find(own.FindRowsRequest(), Deadline(HOLD_S))
        if errors:  # A coordinator that has not answered may know them.
            return
        coordinated = {
            (one.row.transaction.producer_id, one.row.transaction.number) for one in found
        }
        for group_id, ref in suspects:
            local = self.router.led_here(group_id)
            is_open = local is not None and local.store.machine.transactions.get(ref) is not None
            if is_open and (ref.producer_id, ref.number) not in coordinated:
                name = transaction_id(ref.producer_id, ref.number)
                logger.warning("group %d: aborting %s, which no coordinator knows", group_id, name)
                await self.participants.end(group_id, ref, Deadline(HOLD_S), commit=False)


def _first_by_key(
    found: list[own.CoordinatorRow], query: own.FindRowsRequest
) -> list[own.CoordinatorRow]:
    return heapq.nsmallest(query.count_max or len(found), found, key=lambda row: row.key)


def _matching(
    candidates: Iterable[own.CoordinatorRow], query: own.FindRowsRequest, now_ms: int
) -> Iterable[own.CoordinatorRow]:
    """Yields the rows that the query selects. A field that is 0 or empty excludes nothing. An idle
    session is found only by its key."""
    for row in candidates:
        latest = row.transaction
        has_transactional_id = not rows.is_session(row.key)
        name = row.key.partition("/")[2] if has_transactional_id else ""
        is_unfinished = latest.state in rows.UNFINISHED
        is_wanted = is_unfinished or (query.includes_idle and (has_transactional_id or query.key))
        if not is_wanted or row.key <= query.after_key or not name.startswith(query.id_prefix):
            continue
        matches_id = query.producer_id in (0, latest.producer_id) and query.number in (
            0,
            latest.number,
        )
        is_old_enough = (
            not query.older_than_ms or 0 < latest.started_ms <= now_ms - query.older_than_ms
        )
        if matches_id and is_old_enough:
            yield row
