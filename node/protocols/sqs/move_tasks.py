"""Serves the operations on message move tasks, each of which is a redrive of the broker."""

from __future__ import annotations

import base64

from node.base.rpc.errors import RequestRefused, ignoring
from node.protocols.sqs.call import SqsCall, integer, required
from node.protocols.sqs.errors import QUEUE_GONE, SqsError, error_of, invalid
from node.protocols.sqs.resolver import QueueOperations
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sqs_queue import SqsQueue
from quorumq.v1 import admin_pb2 as pb

RATE_MAX = 500
LISTED_MAX = 10
_PAGE_SIZE = 1_000
_ARN_FORMAT = "arn:<partition>:<service>:<region>:<account-id>:<resource-id>"
_STATUSES = {
    pb.OPERATION_STATE_RUNNING: "RUNNING",
    pb.OPERATION_STATE_SUCCEEDED: "COMPLETED",
    pb.OPERATION_STATE_CANCELLED: "CANCELLED",
}


class MoveTasks(QueueOperations):
    """Starts, lists and cancels the redrives of dead-letter queues."""

    async def start_message_move_task(self, call: SqsCall) -> Parameters:
        source = await self._queue(required(call.parameters, "SourceArn"), "SourceArn", call)
        request = pb.RedriveRequest(
            dead_letter_topic=source.queue.topic,
            subscription=source.queue.subscription,
            records_per_s_max=integer(
                call.parameters, "MaxNumberOfMessagesPerSecond", 1, RATE_MAX, 0
            ),
        )
        # Among many queues, the search for a source could take minutes.
        is_checked = self._api.queues.is_surveyed(call.context.namespace)
        if is_checked and not await self._resolver.sources_of(source, call):
            raise invalid("Source queue must be configured as a Dead Letter Queue.")
        if arn := call.parameters.get("DestinationArn"):
            destination = await self._queue(arn, "DestinationArn", call)
            if destination.name == source.name or destination.is_fifo != source.is_fifo:
                raise invalid("The destination must be another queue of the source queue's type.")
            request.destination_topic = destination.queue.topic
            request.destination_subscription = destination.queue.subscription
        with ignoring("OPERATION_CONFLICT"):
            response = await self._api.admin.redrive(request, call.context)
            return {"TaskHandle": _handle(source, response.operation)}
        raise invalid(
            "There is already a task running. Only one active task is allowed for a source"
            " queue arn at a given time."
        )

    async def list_message_move_tasks(self, call: SqsCall) -> Parameters:
        source = await self._queue(required(call.parameters, "SourceArn"), "SourceArn", call)
        count = integer(call.parameters, "MaxResults", 1, LISTED_MAX, 1)
        tasks = await self._tasks(source, call)
        return {"Results": [self._entry(task, source, call) for task in tasks[:count]]}

    async def cancel_message_move_task(self, call: SqsCall) -> Parameters:
        name, operation_id = _parse_handle(required(call.parameters, "TaskHandle"))
        source = await self._queue(self._resolver.arn(name), "SourceArn", call)
        # The handle must not become a way to cancel any other operation.
        tasks = [one for one in await self._tasks(source, call) if one.operation_id == operation_id]
        if not tasks:
            raise SqsError("ResourceNotFoundException", "Task does not exist.")
        if tasks[0].state != pb.OPERATION_STATE_RUNNING:
            raise SqsError("ResourceNotFoundException", "Only a running task can be cancelled.")
        request = pb.CancelOperationRequest(operation_id=operation_id)
        response = await self._api.admin.cancel_operation(request, call.context)
        return {"ApproximateNumberOfMessagesMoved": response.operation.steps_done}

    async def _queue(self, arn: str, parameter: str, call: SqsCall) -> SqsQueue:
        if not arn.startswith("arn:"):
            raise invalid(f"You must use this format to specify the {parameter}: {_ARN_FORMAT}")
        queue = await self._resolver.find_by_arn(arn, call)
        if queue is None:
            text = f"The resource that you specified for the {parameter} parameter doesn't exist."
            hint = self._resolver.arn_problem(arn)
            raise SqsError("ResourceNotFoundException", f"{text} {hint}".rstrip())
        return queue

    async def _tasks(self, source: SqsQueue, call: SqsCall) -> list[pb.Operation]:
        """Returns the queue's move tasks, newest first."""
        request = pb.ListOperationsRequest(topic=source.queue.topic, page_size=_PAGE_SIZE)
        response = await self._api.admin.list_operations(request, call.context)
        return [
            operation
            for operation in response.operations
            if operation.kind == pb.OPERATION_KIND_REDRIVE
            and (operation.topic, operation.subscription)
            == (source.queue.topic, source.queue.subscription)
            and not (operation.dry_run or operation.discard)
        ]

    def _entry(self, task: pb.Operation, source: SqsQueue, call: SqsCall) -> Parameters:
        status = _STATUSES.get(task.state, "FAILED")
        entry: Parameters = {
            "Status": status,
            "SourceArn": self._resolver.arn(source.name),
            "ApproximateNumberOfMessagesMoved": task.steps_done,
            "ApproximateNumberOfMessagesToMove": task.steps_total,
            "StartedTimestamp": task.started_at_ms,
        }
        if status == "RUNNING":
            entry["TaskHandle"] = _handle(source, task)
        if task.destination_topic:
            entry["DestinationArn"] = self._resolver.arn_of_topic(task.destination_topic, call)
        if task.records_per_s_max:
            entry["MaxNumberOfMessagesPerSecond"] = task.records_per_s_max
        if status == "FAILED":
            entry["FailureReason"] = _failure_reason(RequestRefused.from_error(task.error))
        return entry


def _failure_reason(refused: RequestRefused) -> str:
    if refused.reason in QUEUE_GONE:
        return "AWS.SimpleQueueService.NonExistentQueue"
    if refused.reason == "BAD_REQUEST":
        return "CouldNotDetermineMessageSource"
    return error_of(refused).message


def _handle(source: SqsQueue, task: pb.Operation) -> str:
    return base64.urlsafe_b64encode(f"{source.name} {task.operation_id}".encode()).decode()


def _parse_handle(handle: str) -> tuple[str, str]:
    try:
        name, operation_id = base64.urlsafe_b64decode(handle).decode().split(" ")
    except ValueError:
        raise invalid("Value for parameter TaskHandle is invalid.") from None
    return name, operation_id
