"""Serves Publish and PublishBatch.

A message becomes the record that SendMessage would store. Routing derives the copy for each
subscription from it (node/messaging/routing/forms.py).
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from node.api.auth.permissions import ANONYMOUS
from node.api.exchanges.publishing import asks_for_nack
from node.api.exchanges.sns import DEDUPLICATION_PERIOD_MS, SnsTopic
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps, pass_over
from node.protocols.sqs.call import ENTRIES_MAX, EntryResult, SqsCall, batch_result, single_result
from node.protocols.sqs.errors import NOT_TEXT, SqsError, quoted
from node.protocols.sqs.group_order import send_in_group_order
from node.protocols.sqs.identifiers import UUID_BYTES, new_uuid, uuid_text
from node.protocols.sqs.json_format import parse_bounded
from node.protocols.sqs.message_attributes import (
    NAME_LENGTH_MAX,
    MessageAttribute,
    is_number,
    name_problem,
    size_of,
)
from node.protocols.sqs.messages import TOKEN, SqsMessage, to_record
from node.protocols.sqs.sending import propagated
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sns.errors import SnsError, as_sns_error, invalid
from node.protocols.sqs.sns.resolver import TopicOperations, TopicResolver
from node.protocols.sqs.sns.shapes import ENTRIES
from node.protocols.sqs.sns.topic_attributes import MESSAGE_BYTES_MAX, message_bytes_max
from quorumq.v1.records_pb2 import Record
from quorumq.v1.routing_pb2 import PublishRequest, PublishResult

_SUBJECT_LENGTH_MAX = 100
_ENTRY_ID_LENGTH_MAX = 80
_NAMED_MAX = 5  # queues in one error
_ENTRY_ID = re.compile(r"[A-Za-z0-9_-]+")
_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9_.-]")
_CONTROL_CHARACTER = re.compile("[\x00-\x1f\x7f]")
_NEEDS_GROUP = "The MessageGroupId parameter is required for FIFO topics"


class _Outgoing(NamedTuple):
    record: Record
    result: Parameters


class TopicPublisher(TopicOperations):
    """As on AWS, one invalid entry fails a whole batch."""

    def __init__(self, resolver: TopicResolver) -> None:
        super().__init__(resolver)
        self._last_sequence_number = 0

    async def publish(self, call: SqsCall) -> Parameters:
        parameters = call.parameters
        if "PhoneNumber" in parameters:
            raise invalid("PhoneNumber Reason: Only topics with sqs subscriptions are supported")
        is_target = "TopicArn" not in parameters and "TargetArn" in parameters
        topic = await self._resolver.topic_of(call, "TargetArn" if is_target else "TopicArn")
        if topic.is_fifo and "MessageGroupId" not in parameters:
            raise invalid(f"{_NEEDS_GROUP}. The request must contain the parameter MessageGroupId.")
        too_long = invalid("Message too long")
        return single_result(await self._publish(topic, [parameters], too_long, call))

    async def publish_batch(self, call: SqsCall) -> Parameters:
        topic = await self._resolver.topic_of(call)
        entries = call.parameters.get(ENTRIES, [])
        _check_entries(entries)
        text = "The length of all the messages put together is more than the limit."
        too_long = SnsError("BatchRequestTooLong", text)
        return batch_result(entries, await self._publish(topic, entries, too_long, call))

    async def _publish(
        self, topic: SnsTopic, entries: Sequence[Parameters], too_long: SnsError, call: SqsCall
    ) -> list[EntryResult]:
        messages = await self._api.work.run(_parse_messages(topic, entries, too_long))
        outgoing = [self._prepare(topic, message, call) for message in messages]
        send = partial(self._send, topic, call)
        is_ordered = topic.is_fifo and len(outgoing) > 1
        if is_ordered and await self._api.work.run(self._sns.may_find_full_queue(topic)):
            return await send_in_group_order(outgoing, lambda one: one.record.key, send)
        return await send(outgoing)

    async def _send(
        self, topic: SnsTopic, call: SqsCall, outgoing: Sequence[_Outgoing]
    ) -> list[EntryResult]:
        request = PublishRequest(
            exchange=topic.exchange.name,
            namespace=topic.exchange.namespace,
            records=[one.record for one in outgoing],
        )
        response = await self._api.routing.publish(request, call.context, is_sns=True)
        return [
            _error_of(stored) if stored.HasField("error") else one.result
            for one, stored in zip(outgoing, response.results, strict=True)
        ]

    def _prepare(self, topic: SnsTopic, message: SqsMessage, call: SqsCall) -> _Outgoing:
        now_ms = self._api.time.date_ms()
        message.trace_header = propagated(call.request.trace_header)
        if call.context.principal is not ANONYMOUS:
            message.sender = call.context.principal.name
        message.message_id = secrets.token_bytes(UUID_BYTES)  # SQS shows this one.
        if topic.is_fifo:
            result = {"MessageId": uuid_text(_fifo_message_id(topic, message, now_ms))}
            # The envelope contains the number, so it cannot come from the offset in a queue.
            self._last_sequence_number = max(self._last_sequence_number + 1, now_ms * 10**6)
            result["SequenceNumber"] = str(10**19 + self._last_sequence_number)
        else:
            result = {"MessageId": new_uuid()}
        message.notification = {**(message.notification or {}), **result}
        record = to_record(message, sent_at_ms=now_ms, is_fifo=topic.is_fifo)
        record.dedup_id = message.deduplication_id
        return _Outgoing(record, result)


def _error_of(result: PublishResult) -> SqsError:
    """SDKs must not retry for a full queue or disk, or for a queue's size limit. That lasts longer
    than they try, and each attempt would store the message again in all other queues."""
    refused = RequestRefused.from_error(result.error)
    if refused.reason not in (
        "DISK_FULL",
        "RECORD_TOO_LARGE",
        "BATCH_TOO_LARGE",
    ) and not asks_for_nack(refused):
        return as_sns_error(refused, "Publish")
    names = [one.queue for one in result.refusals if one.reason == result.error.reason]
    listed = ", ".join(names[:_NAMED_MAX])
    queue = f"The subscribed queue {listed}" if names else "A subscribed queue"
    text = f"{queue} did not take the message: {result.error.message}."
    return SnsError("InvalidState", f"{text} The topic's other queues may have it.")


def _fifo_message_id(topic: SnsTopic, message: SqsMessage, now_ms: int) -> bytes:
    """Derives the id, so that a duplicate in the same period gets the id of its original."""
    group = message.group_id if topic.deduplicates_per_group else ""
    period = now_ms // DEDUPLICATION_PERIOD_MS
    seed = f"{topic.exchange.number} {period} {group} {message.deduplication_id}"
    return hashlib.blake2b(seed.encode(), digest_size=UUID_BYTES).digest()


def _check_entries(entries: Sequence[Parameters]) -> None:
    if not entries:
        raise SnsError("EmptyBatchRequest", "The batch request doesn't contain any entries.")
    if len(entries) > ENTRIES_MAX:
        text = "The batch request contains more entries than permissible."
        raise SnsError("TooManyEntriesInBatchRequest", text)
    ids = [entry.get("Id", "") for entry in entries]
    for entry_id in ids:
        is_long = len(entry_id) > _ENTRY_ID_LENGTH_MAX
        if is_long or not _ENTRY_ID.fullmatch(entry_id):
            problem = "is too long" if is_long else "contains an impermissible character"
            text = f"The Id of a batch entry in the batch request {problem}: {quoted(entry_id)}"
            raise SnsError("InvalidBatchEntryId", text)
    if len(set(ids)) < len(ids):
        text = "Two or more batch entries in the request have the same Id."
        raise SnsError("BatchEntryIdsNotDistinct", text)


def _parse_messages(
    topic: SnsTopic, entries: Sequence[Parameters], too_long: SnsError
) -> Steps[list[SqsMessage]]:
    messages = []
    size = 0
    for entry in entries:
        if not (body := entry.get("Message", "").encode()):
            raise invalid("Empty message")
        given = entry.get("MessageAttributes", {})
        message = SqsMessage(body, {name: _attribute(name, one) for name, one in given.items()})
        size += len(body) + size_of(message.attributes)
        if size > message_bytes_max(topic.attributes):
            raise too_long
        # AWS documents only this value, but applications also send "string" and "raw".
        if entry.get("MessageStructure") == "json":
            message.body = yield from _body_for_queues(body)
        _read_ids(topic, entry, message)
        if "Subject" in entry:
            message.notification = {"Subject": _checked_subject(entry["Subject"])}
        messages.append(message)
        yield from pass_over(len(body))
    return messages


def _read_ids(topic: SnsTopic, entry: Parameters, message: SqsMessage) -> None:
    """Sets the message's group and deduplication id."""
    for name in ("MessageGroupId", "MessageDeduplicationId"):
        if name in entry and not TOKEN.fullmatch(entry[name]):
            text = "must have 1 to 128 alphanumeric or punctuation characters"
            raise invalid(f"{name} Reason: {name} {text}")
    message.group_id = entry.get("MessageGroupId", "")
    message.deduplication_id = entry.get("MessageDeduplicationId", "")
    if not topic.is_fifo:
        if message.deduplication_id:
            raise invalid(
                "MessageDeduplicationId Reason: The request includes MessageDeduplicationId"
                " parameter that is not valid for this topic type"
            )
    elif not message.group_id:
        raise invalid(_NEEDS_GROUP)
    elif not message.deduplication_id:
        if not topic.deduplicates_content:
            raise invalid(
                "The topic should either have ContentBasedDeduplication enabled or"
                " MessageDeduplicationId provided explicitly"
            )
        message.deduplication_id = hashlib.sha256(entry["Message"].encode()).hexdigest()


def _checked_subject(subject: str) -> str:
    if len(subject) > _SUBJECT_LENGTH_MAX:
        text = f"Subject must be less than {_SUBJECT_LENGTH_MAX} characters"
        raise SnsError("InvalidParameter", text)
    if not subject or _CONTROL_CHARACTER.search(subject):
        raise invalid("Subject")
    return subject


def _body_for_queues(body: bytes) -> Steps[bytes]:
    """Takes the text for the protocol `sqs` from a message that has one for each protocol."""
    try:
        texts = yield from parse_bounded(body)
    except SqsError:
        raise invalid("Message Structure - JSON message body failed to parse") from None
    if not isinstance(texts, dict) or not isinstance(texts.get("default"), str):
        raise invalid("Message Structure - No default entry in JSON message body")
    text: str = texts["sqs"] if isinstance(texts.get("sqs"), str) else texts["default"]
    if not text:
        raise invalid("Empty message")
    return text.encode()


def _attribute(name: str, given: Parameters) -> MessageAttribute:
    """Checks a message attribute by the rules of SQS, but with the errors of SNS."""
    subject = f"The message attribute '{quoted(name)}'"
    data_type = given.get("DataType", "")
    base_type, dot, label = data_type.partition(".")
    if problem := name_problem(name):
        raise _invalid_value(_name_error(name) or f"{subject} has an invalid name. {problem}")
    is_known = base_type in ("String", "Number", "Binary") and bool(label) == bool(dot)
    if not is_known or len(data_type) > NAME_LENGTH_MAX or NOT_TEXT.search(label):
        raise _invalid_value(
            f"{subject} has an invalid message attribute type, the set of supported type prefixes"
            " is Binary, Number, and String."
        )
    field, other = ("Binary", "String") if base_type == "Binary" else ("String", "Binary")
    if given.get(f"{other}Value"):
        raise _invalid_value(f"{subject} with type '{data_type}' must use field '{field}'.")
    if not (text := given.get(f"{field}Value")):
        raise _invalid_value(
            f"{subject} must contain non-empty message attribute value for message attribute type"
            f" '{data_type}'."
        )
    if base_type == "Number" and not is_number(text):
        raise _invalid_value(f"Could not cast message attribute '{name}' value to number.")
    if base_type != "Binary":
        if len(text) <= MESSAGE_BYTES_MAX and NOT_TEXT.search(text):
            raise _invalid_value(f"{subject} has a value with invalid binary characters.")
        return MessageAttribute(data_type, text.encode())
    try:
        return MessageAttribute(data_type, base64.b64decode(text, validate=True))
    except ValueError:
        raise _invalid_value(f"{subject} has a binary value that is not base64.") from None


def _name_error(name: str) -> str:
    """Returns SNS's own text for an invalid name, where that is known."""
    if len(name) > NAME_LENGTH_MAX:
        return f"Length of message attribute name must be less than {NAME_LENGTH_MAX} bytes."
    if found := _NOT_IN_NAMES.search(name):
        return (
            f"Invalid non-alphanumeric character '#x{ord(found[0]):X}' was found in the message"
            " attribute name. Can only include alphanumeric characters, hyphens, underscores, or"
            " dots."
        )
    if name.startswith(".") or name.endswith("."):
        place = "starting" if name.startswith(".") else "ending"
        return f"Invalid message attribute name {place} with character '.' was found."
    return "Message attribute name can not have successive '.' character." if ".." in name else ""


def _invalid_value(text: str) -> SnsError:
    return SnsError("ParameterValueInvalid", text)
