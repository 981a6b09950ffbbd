"""Serves ReceiveMessage with a pull, whose lease is SQS's visibility timeout.

The records are converted by generators (`Steps`), so that large messages do not block the event
loop. `pass_over(size)` lets other work run before a pass over that many bytes.
"""

from __future__ import annotations

import asyncio

from node.api.records import DeliveredRecord, decode_delivery
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import STEP_BYTES, Steps, pass_over
from node.protocols.sqs import messages
from node.protocols.sqs.call import SqsCall, integer
from node.protocols.sqs.identifiers import uuid_text
from node.protocols.sqs.message_attributes import (
    TRACE_HEADER,
    NameFilter,
    md5_of,
    md5_of_attributes,
)
from node.protocols.sqs.messages import StoredMessage
from node.protocols.sqs.queue_attributes import VISIBILITY_S_MAX, WAIT_S_MAX
from node.protocols.sqs.resolver import QueueOperations, QueueResolver
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sqs_queue import SqsQueue
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

MESSAGES_MAX = 10
# The largest record that any topic allows must fit, or it would never be delivered.
_ANSWER_BYTES_MAX = 20 << 20
# All nodes use this session for receives with an attempt id, so that any of them can repeat one.
_ATTEMPTS_SESSION = "sqs"
# Converting and escaping can take ten times the size of the records, so large answers take turns.
EXPANDING_MAX = 2
_LARGE_BYTES = 128 << 10
_ALIGNED_WAIT_MS_MIN = 10_000


class MessageReceiver(QueueOperations):
    """Turns each receive into one pull, and the leased records into messages."""

    def __init__(self, resolver: QueueResolver) -> None:
        super().__init__(resolver)
        self._expanding = asyncio.Semaphore(EXPANDING_MAX)

    async def receive_message(self, call: SqsCall) -> Parameters:
        queue = await self._resolver.queue_of(call)
        response = await self._pull(_pull_request(call.parameters, queue), call)
        if not response.deliveries:
            return {}
        if sum(len(delivery.batch) for delivery in response.deliveries) > _LARGE_BYTES:
            await self._expanding.acquire()
            call.on_end = self._expanding.release  # The slot is held until the call has ended.
            await asyncio.sleep(0)  # The pull has just copied the batches several times.
        return {"Messages": await self._api.work.run(self._messages(response, queue, call))}

    def _messages(
        self, response: wire.PullResponse, queue: SqsQueue, call: SqsCall
    ) -> Steps[list[Parameters]]:
        parameters = call.parameters
        wanted = NameFilter(parameters.get("MessageAttributeNames", ()))
        system_names = {
            *parameters.get("AttributeNames", ()),
            *parameters.get("MessageSystemAttributeNames", ()),
        }
        received = []
        for delivery in response.deliveries:
            yield from pass_over(len(delivery.batch))
            for leased in decode_delivery(delivery):
                stored = yield from messages.from_record(
                    leased.record, queue.queue.topic, delivery.partition, leased.offset
                )
                message = yield from _message(stored, leased.receipt, wanted)
                if system_names:
                    system = self._system_attributes(stored, leased, delivery, queue, call)
                    if "All" not in system_names:
                        system = {name: system[name] for name in system if name in system_names}
                    if system:
                        message["Attributes"] = system
                received.append(message)
        return received

    async def _pull(self, request: pb.PullRequest, call: SqsCall) -> wire.PullResponse:
        if request.wait_ms >= _ALIGNED_WAIT_MS_MIN:
            # Waking the process costs more than answering, so idle polls end together each second.
            request.wait_ms -= int(asyncio.get_running_loop().time() * 1000) % 1000
        try:
            return await self._api.receive(request, call.context)
        except RequestRefused as refused:
            if refused.reason != "NODE_DRAINING":
                raise
            return wire.PullResponse()

    def _system_attributes(
        self,
        stored: StoredMessage,
        leased: DeliveredRecord,
        delivery: wire.Delivery,
        queue: SqsQueue,
        call: SqsCall,
    ) -> dict[str, str]:
        message = stored.message
        sent_at_ms = leased.record.timestamp_ms
        # SQS resets the time of a message that moves to a FIFO dead-letter queue.
        if not sent_at_ms or (queue.is_fifo and stored.dead_letters):
            sent_at_ms = delivery.append_time_ms
        first_at_ms = leased.first_delivered_at_ms or delivery.append_time_ms
        attributes = {
            "SenderId": message.sender or self._resolver.account,
            "SentTimestamp": str(sent_at_ms),
            "ApproximateReceiveCount": str(stored.earlier_receives + leased.delivery_count),
            "ApproximateFirstReceiveTimestamp": str(first_at_ms),
        }
        if queue.is_fifo:
            attributes["SequenceNumber"] = messages.sequence_number(
                delivery.partition, leased.offset
            )
        if message.group_id:
            attributes["MessageGroupId"] = message.group_id
        if message.deduplication_id:
            attributes["MessageDeduplicationId"] = message.deduplication_id
        if message.trace_header:
            attributes[TRACE_HEADER] = message.trace_header
        if source := stored.source_topic:
            attributes["DeadLetterQueueSourceArn"] = self._resolver.arn_of_topic(source, call)
        return attributes


def _pull_request(parameters: Parameters, queue: SqsQueue) -> pb.PullRequest:
    visibility_s = integer(parameters, "VisibilityTimeout", 0, VISIBILITY_S_MAX, queue.visibility_s)
    request = pb.PullRequest(
        topic=queue.queue.topic,
        subscription=queue.queue.subscription,
        subscription_id=queue.queue.subscription_id,
        max_records=integer(parameters, "MaxNumberOfMessages", 1, MESSAGES_MAX, 1),
        wait_ms=1000 * integer(parameters, "WaitTimeSeconds", 0, WAIT_S_MAX, queue.wait_s),
        lease_ms=1000 * visibility_s,
        max_message_bytes=_ANSWER_BYTES_MAX,
        key_runs=queue.is_fifo,
    )
    if queue.is_fifo and "ReceiveRequestAttemptId" in parameters:
        request.request_id = messages.checked_token(parameters, "ReceiveRequestAttemptId")
        request.session_id = _ATTEMPTS_SESSION
        request.restart_leases = True
    else:
        request.request_id = "sqs"  # The broker gives the pull a session of its own.
    return request


def _message(stored: StoredMessage, receipt: str, wanted: NameFilter) -> Steps[Parameters]:
    message = stored.message
    yield from pass_over(len(message.body))
    result: Parameters = {
        "MessageId": uuid_text(message.message_id),
        "ReceiptHandle": receipt,
        "MD5OfBody": md5_of(message.body),
        "Body": stored.text,
    }
    attributes = {name: value for name, value in message.attributes.items() if name in wanted}
    if stored.is_base64:  # The body cannot be understood without this, so no filter removes it.
        attributes[messages.ENCODING_ATTRIBUTE] = messages.BASE64
    if attributes:
        size = sum(len(attribute.value) for attribute in attributes.values())
        yield from pass_over(size)
        result["MD5OfMessageAttributes"] = md5_of_attributes(attributes)
        yield from pass_over(size)
        wire_attributes: Parameters = {}
        result["MessageAttributes"] = wire_attributes
        for name, attribute in attributes.items():
            if len(attribute.value) > STEP_BYTES and attribute.is_binary:
                text = yield from messages.base64_text(attribute.value)
                wire_attributes[name] = {"BinaryValue": text, "DataType": attribute.data_type}
            else:
                wire_attributes[name] = attribute.on_wire()
    yield from pass_over(len(message.body))  # The response is rendered next.
    return result
