"""Searches dead letters, for the `--filter` of the `quorumq dlq` commands.

A redrive or a purge then names the matches by their positions, so that it affects no letter that
arrives after the search.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import aclosing
from copy import deepcopy
from operator import itemgetter
from typing import Any

from node.base.work.steps import slices
from node.cli.framework import failures
from node.cli.messages.kept_letters import kept_letter_dict
from node.cli.messages.merged_reader import read_by_time, warn_of_transactions
from node.cli.messages.queue_search import matching
from node.cli.messages.search import Search
from node.cli.messages.topic_letters import (
    letter_dict,
    list_unsettled,
    reader_factory,
    source_fields,
)
from node.cli.nodes.operations import follow, operate
from quorumq import Client, Record
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.errors_pb2 import REASON_RECORD_NOT_FOUND

SELECTED_RECORDS_MAX = 1_000  # by one operation
# A cluster allows 1,000 operations a day, and one command must not use them up.
_MATCHES_MAX = 100 * SELECTED_RECORDS_MAX
_EXAMPLES_MAX = 10

_Letter = dict[str, Any]  # a row of `dlq list`
_Position = tuple[int, int]


async def list_matches(
    client: Client, topic: str, keepers: Sequence[str], search: Search, count: int
) -> list[_Letter]:
    """Returns the `count` oldest unsettled dead letters that match."""
    found: list[_Letter] = []
    for letters in _sources(client, topic, keepers, search):
        enough = len(found) + count
        async with aclosing(letters):
            async for letter in letters:
                found.append(letter)
                if len(found) == enough:
                    break
    search.report()
    return sorted(found, key=itemgetter("append_time_ms"))[:count]


async def summarize(
    client: Client, topic: str, keepers: Sequence[str], search: Search
) -> pb.SummarizeDeadLettersResponse:
    """Groups the unsettled dead letters that match, as SummarizeDeadLetters groups all."""
    groups: dict[tuple[str, ...], pb.DeadLetterGroup] = {}
    for letters in _sources(client, topic, keepers, search):
        async for letter in letters:
            names = tuple(str(letter.get(name, "")) for name in ("topic", "subscription", "reason"))
            group = groups.setdefault(names, pb.DeadLetterGroup())
            group.source_topic, group.source_subscription, group.reason = names
            _count(group, letter)
    search.report()
    largest_first = sorted(groups.values(), key=lambda group: -group.record_count)
    return pb.SummarizeDeadLettersResponse(groups=largest_first)


def _count(group: pb.DeadLetterGroup, letter: _Letter) -> None:
    at_ms = letter.get("last_at_ms") or letter["append_time_ms"]
    group.record_count += 1
    group.first_at_ms = min(group.first_at_ms or at_ms, at_ms)
    group.last_at_ms = max(group.last_at_ms, at_ms)
    if len(group.examples) < _EXAMPLES_MAX:
        group.examples.add(partition=letter["partition"], offset=letter["offset"])


async def positions(
    topic: str,
    search: Search,
    client: Client,
    *,
    named: Collection[_Position],
    kept_by: str,
    unsettled_in: str,
    discard: bool,
) -> list[_Position]:
    """Returns the positions of the matches, among those `named` if there are any. The other
    arguments are as in a RedriveRequest. Raises CommandFailed, also if there is no match."""
    if queue := kept_by or unsettled_in:
        states = [pb.RECORD_STATE_DEAD_LETTERING] if kept_by else []
        records = client.admin.browse_records(topic, queue, states=states)
        matches = matching(client, topic, records, search)
        found = [(one.partition, one.offset) async for one in matches]
    else:
        letters = _in_topic(client, topic, search, with_settled=discard)
        found = [(letter["partition"], letter["offset"]) async for letter in letters]
    search.require_end()
    search.report()
    if named:
        found = sorted(set(named).intersection(found))
    if not found:  # A request without positions would select every dead letter.
        raise failures.CommandFailed("RECORD_NOT_FOUND", "no dead letter matches the filter")
    if len(found) > _MATCHES_MAX:
        failures.warn(f"only the oldest {_MATCHES_MAX:,} matches are selected; repeat the command")
    return found[:_MATCHES_MAX]


def redrive_in_parts(request: pb.RedriveRequest) -> None:
    """Runs one operation after another for a selection that is too large for one. It shows the
    last, with the count of all. Raises CommandFailed."""
    template = deepcopy(request)
    del template.selection.records[:]

    async def run_all(client: Client) -> pb.Operation:
        done = 0
        outcome = pb.Operation()
        for records in slices(request.selection.records[:], SELECTED_RECORDS_MAX):
            part = deepcopy(template)
            part.selection.records.extend(records)
            if request.max_records:
                part.max_records -= done
            operation = await follow(client, await client.admin._start_redrive(part))
            done += operation.steps_done
            # The other options, or a consumer, may have left nothing of one part.
            is_empty = operation.error.reason == REASON_RECORD_NOT_FOUND
            if not (is_empty and done):
                outcome = operation
            has_failed = operation.state != pb.OPERATION_STATE_SUCCEEDED and not is_empty
            if has_failed or 0 < request.max_records <= done:
                break
        outcome.steps_done = done
        outcome.steps_total = done
        return outcome

    operate(run_all, wait=False)


def _sources(
    client: Client, topic: str, keepers: Sequence[str], search: Search
) -> list[AsyncGenerator[_Letter]]:
    """Returns the matches of each queue that keeps dead letters, or else those of the topic."""
    kept = [_kept_by(client, topic, keeper, search) for keeper in keepers]
    return kept or [_in_topic(client, topic, search, with_settled=False)]


async def _kept_by(
    client: Client, topic: str, keeper: str, search: Search
) -> AsyncGenerator[_Letter]:
    records = client.admin.browse_records(topic, keeper, states=[pb.RECORD_STATE_DEAD_LETTERING])
    async for browsed in matching(client, topic, records, search):
        yield await kept_letter_dict(client, topic, keeper, browsed)


async def _in_topic(
    client: Client, topic: str, search: Search, *, with_settled: bool
) -> AsyncGenerator[_Letter]:
    """Like `dlq list`, it includes settled letters if a partition cannot tell them apart."""
    unsettled = None if with_settled else await _unsettled(client, topic, search)
    await warn_of_transactions(client, topic)
    open_reader = reader_factory(client, topic)
    async with read_by_time(client, open_reader(), open_reader) as reader:
        async for batch in reader.batches():
            records: list[Record] = []
            for index, fields in enumerate(search.fields_of(batch)):
                if not search.may_continue():
                    return
                position = batch.partition, batch.offsets[index]
                if unsettled is not None and position not in unsettled:
                    search.skip()
                elif search.examine(fields):
                    records = records or batch.records()
                    if letter := letter_dict(records[index]):
                        yield letter | (source_fields(unsettled[position]) if unsettled else {})


async def _unsettled(
    client: Client, topic: str, search: Search
) -> dict[_Position, pb.ListedDeadLetter] | None:
    assert search.scan_max is not None
    if (listing := await list_unsettled(client, topic, search.scan_max + 1)) is None:
        return None
    return {(letter.partition, letter.offset): letter for letter in listing[0]}
