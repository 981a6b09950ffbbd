"""Names a subscription as its owner knows it, who may have created a queue or a group."""

from __future__ import annotations

from node.store.metadata.topics.model import QUEUE_SUBSCRIPTION, SESSION_QUEUE_PREFIX


def owners_label(topic: str, name: str, known_as: str) -> str:
    """Returns text such as `queue default/mail` or `consumer group billing of default/orders`.

    The names are readable already. `known_as` is that of SubscriptionStatistics. Without it, only a
    queue is recognized.
    """
    if known_as == "MQTT session":
        return f"MQTT session {topic.replace(SESSION_QUEUE_PREFIX, '', 1)}"
    if known_as == "shared MQTT subscription":
        return f"{known_as} {topic}"
    if name == QUEUE_SUBSCRIPTION and known_as in ("", "queue"):
        return f"queue {topic}"
    return f"{known_as or 'subscription'} {name} of {topic}"
