"""Serves SQS requests without sockets, so that it also runs under the simulator."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.work.steps import Steps, pass_over
from node.protocols.sqs import json_format, query_format
from node.protocols.sqs.call import SqsCall
from node.protocols.sqs.errors import QUEUE_GONE, SqsError
from node.protocols.sqs.exchange import (
    REQUEST_BYTES_MAX,
    UNKNOWN_OPERATION,
    WARNING_HEADER,
    SqsRequest,
    SqsResponse,
    error_response,
    result_response,
)
from node.protocols.sqs.listings import QueueListings
from node.protocols.sqs.move_tasks import MoveTasks
from node.protocols.sqs.permissions import QueuePermissions
from node.protocols.sqs.queue_admin import QueueAdministration
from node.protocols.sqs.receiving import MessageReceiver
from node.protocols.sqs.resolver import QueueResolver
from node.protocols.sqs.sending import MessageSender
from node.protocols.sqs.settling import MessageSettler
from node.protocols.sqs.shapes import REQUESTS, Parameters
from node.protocols.sqs.sns.protocol import SnsProtocol, is_for_sns
from node.protocols.sqs.tags import QueueTags

OPERATIONS = tuple(REQUESTS)
SNS_REQUEST = "SNS"

_Serve = Callable[[SqsCall], Awaitable[Parameters | None]]


class SqsProtocol:
    """Parses a request, runs its operation and renders the result. It owns no tasks."""

    def __init__(self, api: BrokerApi, *, account: str, region: str) -> None:
        self._work = api.work
        resolver = QueueResolver(api, account=account, region=region)
        sender = MessageSender(resolver)
        settler = MessageSettler(resolver)
        self._sns = SnsProtocol(resolver, region)
        self._receiver = MessageReceiver(resolver)
        # These use this node's copy of the catalog, so they work while the controller is down.
        self._on_messages: dict[str, _Serve] = {
            "SendMessage": sender.send_message,
            "SendMessageBatch": sender.send_message_batch,
            "ReceiveMessage": self._receiver.receive_message,
            "DeleteMessage": settler.delete_message,
            "DeleteMessageBatch": settler.delete_message_batch,
            "ChangeMessageVisibility": settler.change_message_visibility,
            "ChangeMessageVisibilityBatch": settler.change_message_visibility_batch,
        }
        admin = QueueAdministration(resolver)
        moves = MoveTasks(resolver)
        listings = QueueListings(resolver)
        tags = QueueTags(resolver)
        permissions = QueuePermissions(resolver)
        self._on_queues: dict[str, _Serve] = {
            "CreateQueue": admin.create_queue,
            "DeleteQueue": admin.delete_queue,
            "PurgeQueue": admin.purge_queue,
            "GetQueueAttributes": admin.get_queue_attributes,
            "SetQueueAttributes": admin.set_queue_attributes,
            "GetQueueUrl": listings.get_queue_url,
            "ListQueues": listings.list_queues,
            "ListDeadLetterSourceQueues": listings.list_dead_letter_source_queues,
            "ListQueueTags": tags.list_queue_tags,
            "TagQueue": tags.tag_queue,
            "UntagQueue": tags.untag_queue,
            "AddPermission": permissions.add_permission,
            "RemovePermission": permissions.remove_permission,
            "StartMessageMoveTask": moves.start_message_move_task,
            "ListMessageMoveTasks": moves.list_message_move_tasks,
            "CancelMessageMoveTask": moves.cancel_message_move_task,
        }

    async def handle(self, request: SqsRequest, context: RequestContext) -> SqsResponse:
        """Returns the response to any request. Cancel this if the client goes away."""
        operation = UNKNOWN_OPERATION
        try:
            operation, parameters = await self._work.run(parse_request(request))
            if operation == SNS_REQUEST:
                return await self._sns.handle(request, parameters, context)
            call = SqsCall(request, parameters, context)
            try:
                result = await self._run(operation, call)
                is_large = call.on_end is not None
                steps = result_response(request, operation, result, is_large=is_large)
                response = await self._work.run(steps)
            finally:
                if call.on_end is not None:
                    call.on_end()
        except SqsError as error:
            return error_response(request, error, operation)
        except Exception as failure:
            return error_response(request, refused_of(failure), operation)
        if call.warnings:
            response.headers[WARNING_HEADER] = " ".join(dict.fromkeys(call.warnings))
        return response

    async def _run(self, operation: str, call: SqsCall) -> Parameters | None:
        serve = self._on_messages.get(operation)
        if serve is not None:
            try:
                return await serve(call)
            except RequestRefused as refused:
                if refused.reason not in QUEUE_GONE:
                    raise
                # The queue may have been created again through another node a moment ago.
        call.needs_fresh = True
        return await (serve or self._on_queues[operation])(call)


def parse_request(request: SqsRequest) -> Steps[tuple[str, Parameters]]:
    """Returns the operation and its parameters, from either wire format. For a request to SNS, it
    returns SNS_REQUEST and the fields of the form. Raises SqsError."""
    if len(request.body) > REQUEST_BYTES_MAX:
        message = f"The request is longer than {REQUEST_BYTES_MAX} bytes."
        raise SqsError("RequestEntityTooLarge", message)
    if request.method != "POST" and (request.method != "GET" or request.is_json):
        raise SqsError("MethodNotAllowed", "Use POST, or GET with the Query protocol.")
    if request.is_json:
        operation = json_format.operation_of(request.target)
        parameters = yield from json_format.parse(operation, request.body)
    else:
        query = request.query.encode(errors="surrogateescape")
        fields = yield from query_format.fields_of(query, request.body)
        if is_for_sns(fields):
            return SNS_REQUEST, fields
        operation = query_format.operation_of(fields)
        parameters = query_format.parse(operation, fields)
    yield from pass_over(len(request.body))  # The operation checks and converts its values next.
    return operation, parameters
