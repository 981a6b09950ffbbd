"""Serves the requests of SNS, and STS's GetCallerIdentity. Both use the Query protocol."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from node.api.auth.permissions import ANONYMOUS
from node.api.context import RequestContext
from node.base.rpc.errors import refused_of
from node.base.work.steps import Steps, append_parts, slices
from node.protocols.sqs import shapes as sqs_shapes
from node.protocols.sqs.call import SqsCall
from node.protocols.sqs.errors import NOT_TEXT, SqsError, quoted
from node.protocols.sqs.exchange import UNKNOWN_OPERATION, WARNING_HEADER, SqsRequest, SqsResponse
from node.protocols.sqs.identifiers import new_uuid
from node.protocols.sqs.query_format import (
    Fields,
    error_members,
    parse_structure,
    text_of,
    xml_text,
)
from node.protocols.sqs.resolver import QueueResolver
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sns.errors import SnsError, as_sns_error
from node.protocols.sqs.sns.publishing import TopicPublisher
from node.protocols.sqs.sns.resolver import TopicResolver
from node.protocols.sqs.sns.shapes import REQUESTS
from node.protocols.sqs.sns.subscriptions import Subscriptions
from node.protocols.sqs.sns.topics import Topics

_VERSIONS = ("2010-03-31", "2011-06-15")
_SNS_NAMESPACE = "http://sns.amazonaws.com/doc/2010-03-31/"
_STS_NAMESPACE = "https://sts.amazonaws.com/doc/2011-06-15/"


def is_for_sns(fields: Fields) -> bool:
    """Tells SNS and STS from SQS by the API version, or else by the action."""
    if text_of(fields, "Version") in _VERSIONS:
        return True
    action = text_of(fields, "Action")
    return action in REQUESTS and (action not in sqs_shapes.REQUESTS or "TopicArn" in fields)


class SnsProtocol:
    """Runs the operation of a parsed form, and renders the result."""

    def __init__(self, queues: QueueResolver, region: str) -> None:
        self._work = queues.api.work
        self._account = queues.account
        self._callers = queues.api.callers
        self._resolver = resolver = TopicResolver(queues, region)
        topics = Topics(resolver)
        subscriptions = Subscriptions(resolver)
        publisher = TopicPublisher(resolver)
        self._operations: dict[str, Callable[[SqsCall], Awaitable[Parameters | None]]] = {
            "CreateTopic": topics.create_topic,
            "DeleteTopic": topics.delete_topic,
            "ListTopics": topics.list_topics,
            "GetTopicAttributes": topics.get_topic_attributes,
            "SetTopicAttributes": topics.set_topic_attributes,
            "AddPermission": topics.add_permission,
            "RemovePermission": topics.remove_permission,
            "ListTagsForResource": topics.list_tags_for_resource,
            "TagResource": topics.tag_resource,
            "UntagResource": topics.untag_resource,
            "Subscribe": subscriptions.subscribe,
            "ConfirmSubscription": subscriptions.confirm_subscription,
            "Unsubscribe": subscriptions.unsubscribe,
            "ListSubscriptions": subscriptions.list_subscriptions,
            "ListSubscriptionsByTopic": subscriptions.list_subscriptions_by_topic,
            "GetSubscriptionAttributes": subscriptions.get_subscription_attributes,
            "SetSubscriptionAttributes": subscriptions.set_subscription_attributes,
            "Publish": publisher.publish,
            "PublishBatch": publisher.publish_batch,
            "GetCallerIdentity": self._get_caller_identity,
        }

    async def handle(
        self, request: SqsRequest, fields: Fields, context: RequestContext
    ) -> SqsResponse:
        action = text_of(fields, "Action")
        if action not in REQUESTS:
            text = f"The action {quoted(action)} is not valid for this endpoint."
            return _error_response(SnsError("InvalidAction", text), UNKNOWN_OPERATION)
        try:
            call = SqsCall(request, parse_structure(fields, REQUESTS[action]), context)
            result = await self._operations[action](call)
            response = await self._work.run(_result_response(action, result))
        except Exception as failure:
            error = failure if isinstance(failure, SqsError) else refused_of(failure)
            return _error_response(as_sns_error(error, action), action)
        if call.warnings:
            response.headers[WARNING_HEADER] = " ".join(dict.fromkeys(call.warnings))
        return response

    async def _get_caller_identity(self, call: SqsCall) -> Parameters:
        await self._callers.authenticate("GetCallerIdentity", call.context)
        principal = call.context.principal
        user_id = self._account if principal is ANONYMOUS else principal.name
        return {"Arn": self._resolver.caller_arn(call), "UserId": user_id, "Account": self._account}


def _result_response(operation: str, result: Parameters | None) -> Steps[SqsResponse]:
    request_id = new_uuid()
    members = {} if result is None else {f"{operation}Result": result}
    members["ResponseMetadata"] = {"RequestId": request_id}
    body = bytearray()
    parts = _document(f"{operation}Response", members, operation)
    yield from append_parts(body, map(str.encode, parts))
    return SqsResponse(200, _headers(request_id), body, operation)


def _error_response(error: SqsError, operation: str) -> SqsResponse:
    request_id = new_uuid()
    members = {"Error": error_members(error), "RequestId": request_id}
    body = "".join(_document("ErrorResponse", members, operation)).encode()
    return SqsResponse(error.kind.status, _headers(request_id), body, operation, error.code)


def _headers(request_id: str) -> dict[str, str]:
    return {"Content-Type": "text/xml; charset=utf-8", "x-amzn-RequestId": request_id}


def _document(root: str, members: Parameters, operation: str) -> Iterator[str]:
    namespace = _STS_NAMESPACE if operation == "GetCallerIdentity" else _SNS_NAMESPACE
    yield f'<?xml version="1.0"?><{root} xmlns="{namespace}">'
    for name, value in members.items():
        yield from _element(name, value)
    yield f"</{root}>"


def _element(name: str, value: Any) -> Iterator[str]:
    yield f"<{name}>"
    if isinstance(value, str):  # Clients of other protocols can store any character.
        yield from (xml_text(NOT_TEXT.sub("\ufffd", part)) for part in slices(value))
    elif isinstance(value, list):
        for item in value:
            yield from _element("member", item)
    elif name == "Attributes":
        for key, item in value.items():
            yield from _element("entry", {"key": key, "value": item})
    elif isinstance(value, dict):
        for member_name, member in value.items():
            yield from _element(member_name, member)
    else:
        yield str(value).lower()
    yield f"</{name}>"
