"""Builds the requests of `record move` and `record replace`, and follows their operations."""

from quorumq.v1 import admin_pb2 as admin


def move_request(topic="orders", subscription="workers", *, to=("slow", "queue"), at=(), **wanted):
    """`at` has offsets of partition 0."""
    request = admin.RedriveRequest(subscription=subscription, moves_backlog=True, **wanted)
    request.destination_topic, request.destination_subscription = to
    if at:
        records = [{"offset": offset} for offset in at]
        request.selection.CopyFrom(admin.RedriveSelection(dead_letter_topic=topic, records=records))
    else:
        request.dead_letter_topic = topic
    return request


async def finished(client, request):
    operation = await client.admin._start_redrive(request)
    async for latest in client.admin.watch_operation(operation.operation_id):
        operation = latest
    return operation


async def backlog(client, topic, subscription="queue"):
    return [one.record.value async for one in client.admin.browse_records(topic, subscription)]
