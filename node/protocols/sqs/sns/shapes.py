"""Lists the parameters of each operation that is served."""

from __future__ import annotations

from node.protocols.sqs.shapes import ListShape, MapShape, Structure

_TOPIC: Structure = {"TopicArn": str}
_SUBSCRIPTION: Structure = {"SubscriptionArn": str}
_RESOURCE: Structure = {"ResourceArn": str}
_PAGE: Structure = {"NextToken": str}
_ATTRIBUTE: Structure = {"AttributeName": str, "AttributeValue": str}
_ATTRIBUTES = MapShape("Attributes.entry", query_key="key", query_value="value")
_TAGS = ListShape("Tags.member", {"Key": str, "Value": str})
_MESSAGE: Structure = {
    "Message": str,
    "Subject": str,
    "MessageStructure": str,
    "MessageAttributes": MapShape(
        "MessageAttributes.entry", {"DataType": str, "StringValue": str, "BinaryValue": str}
    ),
    "MessageDeduplicationId": str,
    "MessageGroupId": str,
}
ENTRIES = "PublishBatchRequestEntries"

REQUESTS: dict[str, Structure] = {
    "CreateTopic": {
        "Name": str,
        "Attributes": _ATTRIBUTES,
        "Tags": _TAGS,
        "DataProtectionPolicy": str,
    },
    "DeleteTopic": _TOPIC,
    "ListTopics": _PAGE,
    "GetTopicAttributes": _TOPIC,
    "SetTopicAttributes": _TOPIC | _ATTRIBUTE,
    "AddPermission": {
        **_TOPIC,
        "Label": str,
        "AWSAccountId": ListShape("AWSAccountId.member"),
        "ActionName": ListShape("ActionName.member"),
    },
    "RemovePermission": {**_TOPIC, "Label": str},
    "ListTagsForResource": _RESOURCE,
    "TagResource": {**_RESOURCE, "Tags": _TAGS},
    "UntagResource": {**_RESOURCE, "TagKeys": ListShape("TagKeys.member")},
    "Subscribe": {**_TOPIC, "Protocol": str, "Endpoint": str, "Attributes": _ATTRIBUTES},
    "ConfirmSubscription": _TOPIC,
    "Unsubscribe": _SUBSCRIPTION,
    "ListSubscriptions": _PAGE,
    "ListSubscriptionsByTopic": _TOPIC | _PAGE,
    "GetSubscriptionAttributes": _SUBSCRIPTION,
    "SetSubscriptionAttributes": _SUBSCRIPTION | _ATTRIBUTE,
    "Publish": {**_TOPIC, "TargetArn": str, "PhoneNumber": str, **_MESSAGE},
    "PublishBatch": {**_TOPIC, ENTRIES: ListShape(f"{ENTRIES}.member", {"Id": str, **_MESSAGE})},
    "GetCallerIdentity": {},  # of STS
}
