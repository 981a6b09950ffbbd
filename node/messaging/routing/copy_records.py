"""Builds the records that the queues of routed messages store.

Most routes are *plain*: all their queues take the message unchanged. They share one record, which
is the serialized message followed by the route's `exchange_header`, because appending a field to a
protobuf message adds it. Any other route needs a record for each form; see forms.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.routing.forms import CopyForms
from node.messaging.routing.router import Route
from node.messaging.routing.slices import COPY_OVERHEAD_BYTES
from node.messaging.routing.submission import CopyRecord, RoutesByIndex, Submission

_TOO_LARGE = RequestRefused(
    "RECORD_TOO_LARGE", "the message exceeds the queue's MaximumMessageSize"
)

# These are plain tuples because every message has one.
# The index of a message, its record, whether that has a dedup id, and the route's partition.
TopicCopy = tuple[int, bytes, bool, int | None]
# The index of a message, its record, and the queues that get it.
TransientCopy = tuple[int, bytes, Sequence[TransientTarget]]

CopiesByRoute = dict[Route, list[TopicCopy]]


class Copies(NamedTuple):
    """Holds the records of some messages, in the order of those messages."""

    for_topics: CopiesByRoute  # Every topic of a route gets all of its records.
    for_transient_queues: list[TransientCopy]
    extra_bytes: int  # the memory that all copies but the first of each message will take


def build_copies(forms: CopyForms, submission: Submission, routes: RoutesByIndex) -> Steps[Copies]:
    """Builds the records of the message at each index, for the queues of its route."""
    for_topics: CopiesByRoute = {}
    for_transient_queues: list[TransientCopy] = []
    extra_bytes = 0
    for index, route in routes.items():
        message = submission.messages[index]
        extra_bytes += route.extra_copies * (len(message.data) + COPY_OVERHEAD_BYTES)
        if route.is_plain:
            records = [(route, message.data + route.exchange_header, message.has_dedup_id)]
        else:
            records = yield from _converted_records(forms, submission, index, route)
        if route.extra_copies and (yield from submission.withholds(index, records)):
            continue
        for form_route, record, has_dedup_id in records:
            if form_route.topic_ids:
                copy = (index, record, has_dedup_id, form_route.partition)
                for_topics.setdefault(form_route, []).append(copy)
            if form_route.transient_queues:
                for_transient_queues.append((index, record, form_route.transient_queues))
    return Copies(for_topics, for_transient_queues, extra_bytes)


def _converted_records(
    forms: CopyForms, submission: Submission, index: int, route: Route
) -> Steps[list[CopyRecord]]:
    """Builds a record for each form that the route's queues need, such as an SNS envelope."""
    message = submission.messages[index]
    converter = forms.of(message.data, route.exchange.name, has_dedup_id=message.has_dedup_id)
    records = []
    for form, form_route in route.by_form().items():
        if converter.exceeds_message_size(form):
            for queue in form_route.destinations:
                submission.queue_refused(index, queue.storage_id, queue.resource, _TOO_LARGE)
        else:
            # A FIFO topic may give the copy an id, by which its queues detect duplicates.
            copy = yield from converter.copy(form, deduplicates=True)
            records.append((form_route, copy.record, copy.has_dedup_id))
        yield
    return records
