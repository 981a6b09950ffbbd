"""Serves the operations that create, change, describe, purge and delete one queue."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping

import orjson

from node.api.names import escape
from node.base.rpc.errors import RequestRefused
from node.protocols.sqs import queue_attributes, tag_rules
from node.protocols.sqs.call import SqsCall, required
from node.protocols.sqs.errors import SqsError, invalid, invalid_value, no_such_queue
from node.protocols.sqs.queue_attributes import WRITABLE, RedrivePolicy
from node.protocols.sqs.resolver import QueueOperations
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sqs_queue import (
    DEDUPLICATION_WINDOW_MS,
    FIFO_SUFFIX,
    SqsQueue,
    change_of,
    spec_of,
)
from quorumq.v1 import admin_pb2 as pb

logger = logging.getLogger(__name__)

NAME_LENGTH_MAX = 80
_NAME = re.compile(r"[A-Za-z0-9_-]+")
_COUNTS = (
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
)
_COUNT_ATTEMPTS_MAX = 2
_READABLE = WRITABLE | {*_COUNTS, "All", "QueueArn", "CreatedTimestamp", "LastModifiedTimestamp"}


class QueueAdministration(QueueOperations):
    """Keeps a queue's catalog object, topic and subscription in step with its attributes."""

    async def create_queue(self, call: SqsCall) -> Parameters:
        name = call.parameters.get("QueueName", "")
        given = _trimmed(call.parameters.get("Attributes", {}))
        fifo = queue_attributes.normalized_value("FifoQueue", given.pop("FifoQueue", "false"))
        is_fifo = fifo == "true"
        _check_name(name, is_fifo=is_fifo)
        wanted = queue_attributes.normalized(given, is_fifo=is_fifo)
        if is_fifo:
            wanted["FifoQueue"] = fifo
        given_tags = tag_rules.merged({}, call.parameters.get("tags", {}), name)
        # Many applications create their queues at every start, which needs no right to change them.
        queue = await self._resolver.find(name, call)
        is_new = False
        if queue is None:
            queue_attributes.refuse_deny(wanted, stored={})
            attributes = queue_attributes.merged({}, wanted)
            target = await self._dead_letter_topic(name, is_fifo, wanted, call)
            if is_fifo:
                await self._check_existing_topic(name, call)
            spec = spec_of(attributes, given_tags, target)
            declared, is_new = await self._api.queues.declare(name, spec, call.context)
            queue = self._resolver.parsed(declared)
        if not is_new:
            self._require_same_attributes(queue, wanted, call)
        report_without_effect(queue, wanted, call, is_change=is_new)
        return {"QueueUrl": self._resolver.url(name, call)}

    async def set_queue_attributes(self, call: SqsCall) -> None:
        queue = await self._resolver.queue_of(call)
        given = _trimmed(required(call.parameters, "Attributes"))
        changes = queue_attributes.normalized(given, is_fifo=queue.is_fifo)
        queue_attributes.refuse_deny(changes, stored=queue.stored)
        target = await self._dead_letter_topic(queue.name, queue.is_fifo, changes, call)
        former_delay_s = queue.delay_s
        queue = await self._resolver.update(
            queue, lambda current: change_of(current, changes, target), call
        )
        report_without_effect(queue, changes, call, is_change=True)
        if queue.is_fifo and queue.delay_s != former_delay_s:
            await self._report_kept_delays(queue, former_delay_s, call)

    async def get_queue_attributes(self, call: SqsCall) -> Parameters:
        queue = await self._resolver.queue_of(call)
        names = call.parameters.get("AttributeNames", ())
        for name in names:
            if name not in _READABLE:
                raise queue_attributes.unknown_attribute(name)
        wanted = _READABLE if "All" in names else frozenset(names)
        counts: dict[str, str] = {}
        if not wanted.isdisjoint(_COUNTS):
            is_asked_by_name = any(name in _COUNTS for name in names)  # and not just by "All"
            counts = await self._message_counts(queue, call, is_required=is_asked_by_name)
        attributes = {
            "QueueArn": self._resolver.arn(queue.name),
            **counts,
            "CreatedTimestamp": str(queue.queue.created_at_ms // 1000),
            "LastModifiedTimestamp": str(queue.queue.modified_at_ms // 1000),
            **self._settable_attributes(queue, call),
        }
        attributes = {name: value for name, value in attributes.items() if name in wanted}
        call.warnings += queue_attributes.without_effect(attributes)
        return {"Attributes": attributes} if attributes else {}

    async def purge_queue(self, call: SqsCall) -> None:
        queue = (await self._resolver.queue_of(call)).queue
        request = pb.PurgeRequest(
            topic=queue.topic,
            subscription=queue.subscription,
            subscription_id=queue.subscription_id,
            keep_sessions=True,
        )
        await self._api.admin.purge(request, call.context)
        await self._api.queues.purge_kept_letters(queue.key, call.context)

    async def delete_queue(self, call: SqsCall) -> None:
        if not await self._api.queues.delete(self._resolver.name_of(call), call.context):
            raise no_such_queue()

    async def _report_kept_delays(
        self, queue: SqsQueue, former_delay_s: int, call: SqsCall
    ) -> None:
        """Warns if SQS would apply a new delay to stored messages, whose due times are fixed."""
        counts = await self._message_counts(queue, call, is_required=False)
        affected = int(counts.get("ApproximateNumberOfMessagesDelayed", 0))
        if queue.delay_s > former_delay_s:
            affected += int(counts.get("ApproximateNumberOfMessages", 0))
        if affected:
            call.warnings.append("DelaySeconds has no effect on messages that are already stored.")
            setting = "a change of DelaySeconds for stored messages"
            self._api.ignored_settings.of_queue(queue.name, [setting], call.context)

    async def _check_existing_topic(self, name: str, call: SqsCall) -> None:
        """Refuses a FIFO queue on a topic that would drop a repeated message at any later time."""
        topic_name = call.context.qualify(escape(name))
        request = pb.ListTopicsRequest(
            namespace=call.context.namespace, name_prefix=escape(name), page_size=1
        )
        for topic in (await self._api.admin.list_topics(request, call.context)).topics:
            if topic.name == topic_name and not topic.config.dedup_window_ms:
                raise invalid(
                    f"The topic {topic_name} exists and has no dedup_window_ms, which a FIFO queue"
                    f" needs. Set it to {DEDUPLICATION_WINDOW_MS}."
                )

    def _settable_attributes(self, queue: SqsQueue, call: SqsCall) -> dict[str, str]:
        """Returns the attributes with the redrive policy that the subscription has now."""
        config = queue.queue.subscription_config
        if not (config.dead_letter_topic and config.failed_attempts_max):
            if self._resolver.is_own_target(queue):
                return queue.attributes | {"RedrivePolicy": queue.stored["RedrivePolicy"]}
            return queue.attributes
        arn = self._resolver.arn_of_topic(config.dead_letter_topic, call)
        policy = RedrivePolicy(arn, config.failed_attempts_max).text()
        # Tools compare this attribute with the text that they have set.
        stored = queue.stored.get("RedrivePolicy", "")
        is_current = self._are_equal("RedrivePolicy", stored, policy)
        return queue.attributes | {"RedrivePolicy": stored if is_current else policy}

    def _require_same_attributes(
        self, queue: SqsQueue, wanted: Mapping[str, str], call: SqsCall
    ) -> None:
        current = {
            "KmsDataKeyReusePeriodSeconds": queue_attributes.KEY_REUSE_DEFAULT,
            **self._settable_attributes(queue, call),
        }
        for name, value in wanted.items():
            if not self._are_equal(name, value, current.get(name, "")):
                raise SqsError(
                    "QueueNameExists",
                    "A queue already exists with the same name and a different value for"
                    f" attribute {name}",
                )

    def _are_equal(self, name: str, one: str, other: str) -> bool:
        """Compares two normalized values of an attribute."""
        if name not in queue_attributes.DOCUMENTS or not (one and other):
            return one == other
        first = orjson.loads(one)
        second = orjson.loads(other)
        if name == "RedrivePolicy":  # ARNs of different regions name the same queue.
            for policy in (first, second):
                arn = policy["deadLetterTargetArn"]
                policy["deadLetterTargetArn"] = self._resolver.name_in(arn)
        return bool(first == second)

    async def _message_counts(
        self, queue: SqsQueue, call: SqsCall, *, is_required: bool
    ) -> dict[str, str]:
        """Returns the `_COUNTS`. A temporary failure omits them all, unless `is_required`."""
        request = pb.DescribeSubscriptionRequest(
            topic=queue.queue.topic,
            name=queue.queue.subscription,
            subscription_id=queue.queue.subscription_id,
            refresh=True,
        )
        # This node's replica may lag, so it stands in only for a missing leader, not a slow one.
        for _ in range(_COUNT_ATTEMPTS_MAX):
            request.accept_stale = self._api.queues.is_down(queue.name, call.context)
            response = await self._api.admin.describe_subscription(request, call.context)
            if not any(partition.error.retriable for partition in response.partitions):
                break
        visible = 0
        in_flight = 0
        delayed = 0
        for partition in response.partitions:
            if partition.HasField("error"):  # A count that is too low could stop an autoscaler.
                if partition.error.retriable and not is_required:
                    return {}
                raise RequestRefused.from_error(partition.error)
            visible += max(0, partition.backlog_records - partition.delayed_records)
            in_flight += partition.leased_records
            delayed += partition.delayed_records
        return dict(zip(_COUNTS, map(str, (visible, in_flight, delayed)), strict=True))

    async def _dead_letter_topic(
        self, name: str, is_fifo: bool, attributes: Mapping[str, str], call: SqsCall
    ) -> str:
        """Checks the RedrivePolicy, if there is one, and returns the topic of its target.

        A queue that is its own target needs none, because its messages stay where they are.
        """
        text = attributes.get("RedrivePolicy")
        if not text:
            return ""
        arn = queue_attributes.redrive_policy(text).target_arn
        target = await self._resolver.find_by_arn(arn, call)
        if problem := self._resolver.arn_problem(arn):
            reason = f"Invalid value for deadLetterTargetArn. {problem}"
        elif self._resolver.name_in(arn) is None:
            reason = "Invalid value for deadLetterTargetArn."
        elif target is None:
            reason = "Dead letter target does not exist."
        elif target.is_fifo != is_fifo:
            reason = "Dead-letter queue must be same type of queue as the source."
        elif not self._admits(target, name):
            reason = f"The RedriveAllowPolicy of {target.name} does not allow this source queue."
        else:
            return "" if target.name == name else target.queue.topic
        raise invalid_value("RedrivePolicy", text, reason)

    def _admits(self, target: SqsQueue, source_name: str) -> bool:
        arns = queue_attributes.allowed_sources(target.stored.get("RedriveAllowPolicy", ""))
        return arns is None or source_name in map(self._resolver.name_in, arns)


def report_without_effect(
    queue: SqsQueue, attributes: Mapping[str, str], call: SqsCall, *, is_change: bool
) -> None:
    """Warns the caller of attributes that are stored but have no effect, and logs a change."""
    warnings = queue_attributes.without_effect(attributes)
    if "MessageRetentionPeriod" in attributes and not queue.queue.owns_topic:
        warnings.append("MessageRetentionPeriod has no effect: the topic keeps its own retention.")
    call.warnings += warnings
    if is_change:
        for warning in warnings:
            logger.warning("SQS queue %s: %s", queue.name, warning)


def _trimmed(attributes: Mapping[str, str]) -> dict[str, str]:
    """Tolerates spaces around names, which programs written against SQS emulators contain."""
    return {name.strip(" "): value for name, value in attributes.items()}


def _check_name(name: str, *, is_fifo: bool) -> None:
    stem = name.removesuffix(FIFO_SUFFIX) if is_fifo else name
    lacks_suffix = is_fifo and stem == name
    if len(name) <= NAME_LENGTH_MAX and _NAME.fullmatch(stem) and not lacks_suffix:
        return
    if is_fifo:
        raise invalid(
            "The name of a FIFO queue can only include alphanumeric characters, hyphens, or"
            " underscores, must end with .fifo suffix and be 1 to 80 in length."
        )
    raise invalid(
        "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
    )
