"""Lists the parameters of each operation, for the parsers of both wire formats.

A parsed request has the form that it has in JSON. It contains only the listed parameters, each
with the listed type, and binary values stay in base64.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

type Parameters = dict[str, Any]
type Shape = "type[str] | type[int] | ListShape | MapShape | Structure"
type Structure = dict[str, Shape]


@dataclass(frozen=True, slots=True)
class ListShape:
    """Describes a list, whose items the Query protocol calls `query_name.1` and so on. That
    name may contain a dot."""

    query_name: str
    item: Shape = str


@dataclass(frozen=True, slots=True)
class MapShape:
    """Describes a map, which the Query protocol sends as a list of keys and values."""

    query_name: str
    value: Shape = str
    query_key: str = "Name"
    query_value: str = "Value"


_QUEUE: Structure = {"QueueUrl": str}
_PAGE: Structure = {"NextToken": str, "MaxResults": int}
_ATTRIBUTES = MapShape("Attribute")
_TAGS = MapShape("Tag", query_key="Key")
_VALUE: Structure = {
    "DataType": str,
    "StringValue": str,
    "BinaryValue": str,
    "StringListValues": ListShape("StringListValue"),
    "BinaryListValues": ListShape("BinaryListValue"),
}
_MESSAGE: Structure = {
    "MessageBody": str,
    "DelaySeconds": int,
    "MessageAttributes": MapShape("MessageAttribute", _VALUE),
    "MessageSystemAttributes": MapShape("MessageSystemAttribute", _VALUE),
    "MessageDeduplicationId": str,
    "MessageGroupId": str,
}
_DELETION: Structure = {"ReceiptHandle": str}
_VISIBILITY: Structure = {"ReceiptHandle": str, "VisibilityTimeout": int}


def _with_batch(operation: str, entry: Structure) -> dict[str, Structure]:
    entries = ListShape(f"{operation}BatchRequestEntry", {"Id": str, **entry})
    return {operation: _QUEUE | entry, f"{operation}Batch": {**_QUEUE, "Entries": entries}}


REQUESTS: dict[str, Structure] = {
    **_with_batch("SendMessage", _MESSAGE),
    **_with_batch("DeleteMessage", _DELETION),
    **_with_batch("ChangeMessageVisibility", _VISIBILITY),
    "ReceiveMessage": {
        **_QUEUE,
        "AttributeNames": ListShape("AttributeName"),
        "MessageSystemAttributeNames": ListShape("MessageSystemAttributeName"),
        "MessageAttributeNames": ListShape("MessageAttributeName"),
        "MaxNumberOfMessages": int,
        "VisibilityTimeout": int,
        "WaitTimeSeconds": int,
        "ReceiveRequestAttemptId": str,
    },
    "CreateQueue": {"QueueName": str, "Attributes": _ATTRIBUTES, "tags": _TAGS},
    "DeleteQueue": _QUEUE,
    "PurgeQueue": _QUEUE,
    "GetQueueUrl": {"QueueName": str, "QueueOwnerAWSAccountId": str},
    "ListQueues": {"QueueNamePrefix": str, **_PAGE},
    "ListDeadLetterSourceQueues": _QUEUE | _PAGE,
    "GetQueueAttributes": {**_QUEUE, "AttributeNames": ListShape("AttributeName")},
    "SetQueueAttributes": {**_QUEUE, "Attributes": _ATTRIBUTES},
    "ListQueueTags": _QUEUE,
    "TagQueue": {**_QUEUE, "Tags": _TAGS},
    "UntagQueue": {**_QUEUE, "TagKeys": ListShape("TagKey")},
    "AddPermission": {
        **_QUEUE,
        "Label": str,
        "AWSAccountIds": ListShape("AWSAccountId"),
        "Actions": ListShape("ActionName"),
    },
    "RemovePermission": {**_QUEUE, "Label": str},
    "StartMessageMoveTask": {
        "SourceArn": str,
        "DestinationArn": str,
        "MaxNumberOfMessagesPerSecond": int,
    },
    "CancelMessageMoveTask": {"TaskHandle": str},
    "ListMessageMoveTasks": {"SourceArn": str, "MaxResults": int},
}
