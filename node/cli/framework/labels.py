"""Names a subscription as its owner knows it, who may have created a queue or a group."""

from __future__ import annotations

from node.cli.framework.given_names import QUEUE_SUBSCRIPTION
from node.cli.framework.output import shown, shown_name
from node.store.metadata.topics.model import SESSION_QUEUE_PREFIX


def subscription_label(topic: str, name: str, known_as: str = "") -> str:
    """Returns text such as `queue default/mail` or `consumer group billing of default/orders`.

    `known_as` is that of SubscriptionStatistics. Without it, only a queue is recognized.
    """
    shown_topic = shown(shown_name(topic))
    if known_as == "MQTT session":
        return f"MQTT session {shown_topic.replace(SESSION_QUEUE_PREFIX, '', 1)}"
    if known_as == "shared MQTT subscription":
        return f"{known_as} {shown_topic}"
    if name == QUEUE_SUBSCRIPTION and known_as in ("", "queue"):
        return f"queue {shown_topic}"
    return f"{known_as or 'subscription'} {shown(shown_name(name))} of {shown_topic}"
