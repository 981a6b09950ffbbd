"""Searches the unsettled records of a queue, for the `--filter` of `quorumq record`."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterable, AsyncIterator

from node.base.work.steps import slices
from node.cli.framework import failures, session
from node.cli.framework.impacts import preparing_question
from node.cli.messages.merged_reader import warn_of_transactions
from node.cli.messages.search import Search, filtered_fields
from node.cli.nodes.disk_space import warn_of_holders
from quorumq import Client, methods
from quorumq.errors import PermissionDenied, RecordNotFound
from quorumq.v1 import admin_pb2 as pb

_CANCELLING = "cancelling the matching records"
_CANCELS_MAX = 1_000  # in one request
# Dead letters cannot be cancelled. `dlq purge` deletes them.
_LIVE_STATES = pb.RECORD_STATE_WAITING, pb.RECORD_STATE_LEASED, pb.RECORD_STATE_DELAYED


async def matching(
    client: Client, topic: str, records: AsyncIterable[pb.BrowsedRecord], search: Search
) -> AsyncIterator[pb.BrowsedRecord]:
    """Yields those of a queue's records that match."""
    denied_count = 0
    async for browsed in records:
        if not search.may_continue():
            break
        fields = browsed.record
        if not browsed.HasField("record"):  # It is too large for a listing.
            try:
                record, _ = await client.admin.get_entry(topic, browsed.partition, browsed.offset)
            except RecordNotFound:
                continue  # It was settled and removed meanwhile.
            except PermissionDenied:
                denied_count += 1
                continue
            fields = filtered_fields(record)
        if search.examine(fields):
            yield browsed
    if denied_count:
        failures.warn(
            f"{denied_count:,} records of more than 64 KiB were not searched, because that needs"
            f" the right to consume the whole topic {topic}"
        )


def cancel_matches(
    topic: str, subscription: str, search: Search, *, dry_run: bool, yes: bool
) -> list[pb.CancelResult]:
    """Cancels the records that the search has found and the user has agreed to, and no later ones.
    The results of a dry run have no outcome."""
    request = pb.CancelRecordsRequest(topic=topic, subscription=subscription)

    async def find(client: Client) -> list[pb.CancelResult]:
        # The positions would name other records in a queue that is recreated meanwhile.
        described = await client.admin.describe_subscription(topic, subscription)
        request.subscription_id = described.subscription.subscription_id
        records = client.admin.browse_records(topic, subscription, states=_LIVE_STATES)
        found = [
            pb.CancelResult(partition=one.partition, offset=one.offset)
            async for one in matching(client, topic, records, search)
        ]
        await warn_of_transactions(client, topic)
        return found

    with preparing_question(yes or dry_run, _CANCELLING):
        matches = session.run(find)
    search.require_end()
    search.report()
    if dry_run:
        print("dry run: matching records are listed, and none is cancelled", file=sys.stderr)
    if dry_run or not matches:
        return matches
    effect = f"This deletes {len(matches):,} of the messages in {subscription} of {topic}"
    session.confirm(yes, _CANCELLING, "Cancel them?", effect=effect)

    async def cancel(client: Client) -> list[pb.CancelResult]:
        results: list[pb.CancelResult] = []
        try:
            for some in slices(matches, _CANCELS_MAX):
                del request.records[:]
                for match in some:
                    request.records.add(partition=match.partition, offset=match.offset)
                results += (await client.admin._call(methods.CANCEL_RECORDS, request)).results
        finally:
            if 0 < len(results) < len(matches):
                failures.warn(
                    f"at least {len(results):,} of the {len(matches):,} matches have left the"
                    " queue; repeat the command to cancel the others"
                )
        await warn_of_holders(client, topic)
        return results

    return session.change(cancel)
