"""Compares the messages of the two brokers, and lists their known differences with the reasons.

None of these loses, strands or exposes a message that ActiveMQ keeps.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace

from tests.activemq.parity.deployments import steps as s

# Only the presence of these is compared, because they hold a time or a broker's own words.
_VARIABLE = ("expires", "timestamp", "originalExpiration", "dlqDeliveryFailureCause")
_OVERRIDES = ("JMSPriority", "JMSDeliveryMode")


def comparable(reader: s.Subscribe) -> s.Subscribe:
    """ActiveMQ ignores the filters in an AMQP 1.0 address, and delivers what they exclude."""
    ignored = ("selector", "noLocal") if reader.protocol == s.QPID else ()
    options = {name: value for name, value in reader.options.items() if name not in ignored}
    return replace(reader, options=options)


def knows_what_was_seen(reader: s.Subscribe, sends: list[s.Send]) -> bool:
    """ActiveMQ's client reports the last message that its application has seen. The broker takes
    all older ones for seen too, which is right only if they have arrived in order."""
    sequences = {
        (one.address, one.jms_priority, one.is_persistent, *map(one.properties.get, _OVERRIDES))
        for one in sends
    }
    return reader.protocol == s.OPENWIRE and len(sequences) == 1


def undercounts_held(reader: s.Subscribe, leaving: s.Disconnect, sends: list[s.Send]) -> bool:
    """Returns whether ActiveMQ may fail to count deliveries that a consumer leaves unsettled."""
    is_misjudged = reader.protocol == s.OPENWIRE and not knows_what_was_seen(reader, sends)
    closes_before_session = reader.protocol == s.QPID and leaving.cancels_first
    return is_misjudged or closes_before_session or reader.is_durable


def looks_prefetched(reader: s.Subscribe) -> bool:
    """In its individual mode, Qpid JMS does not report what its application has seen. ActiveMQ
    counts a delivery for all that such a consumer leaves, and quorumq for none."""
    return (reader.protocol, reader.mode) == (s.QPID, "individual")


def differing_fields(theirs: dict, ours: dict, sent: s.Send, reader: str) -> dict[str, tuple]:
    """Returns the values that differ for no known reason. `reader` is the receiving protocol."""
    pairs = {name: (_value(theirs, name), _value(ours, name)) for name in {*theirs, *ours}}
    return {
        name: pair
        for name, pair in pairs.items()
        if pair[0] != pair[1] and not _is_known(name, *pair, sent, reader)
    }


def _value(message: dict, name: str):
    value = message.get(name)
    if name == "original-destination" and value:  # A composite has several spellings.
        return re.sub(r",(/queue/|/topic/|\w+://)", ",", value)
    return value not in (None, 0, "0") if name in _VARIABLE else value


def _is_known(name: str, theirs, ours, sent: s.Send, reader: str) -> bool:
    if name.startswith("JMS_AMQP_"):
        return ours is None  # ActiveMQ keeps the sections of an AMQP message in such properties.
    if name == "JMSXGroupID" and reader == s.STOMP:
        return theirs is None  # ActiveMQ does not tell STOMP consumers the group.
    if name == "reply-to" and reader == s.QPID:
        # A topic's name keeps its prefix, for responders that read no annotations. Replies arrive.
        return ours == f"topic://{theirs}"
    if name == "destination" and reader == sent.protocol == s.QPID:
        # AMQP forbids changing `to`, which ActiveMQ does for a copy or a dead letter.
        return ours.partition("?")[0] == sent.address
    if name == "JMSXGroupSeq" and reader == s.QPID:
        return (theirs, ours) == (None, -1)  # ActiveMQ leaves out a negative number.
    if name in ("dlqDeliveryFailureCause", "originalExpiration"):
        # ActiveMQ omits them in some cases. AMQP forbids adding properties to its own messages.
        return ours or reader == sent.protocol == s.QPID
    return name == "original-destination" and _may_expire_in_topic(sent)


def _may_expire_in_topic(sent: s.Send) -> bool:
    """ActiveMQ dead-letters a message that has expired on its way to a topic, even without
    subscribers, so it depends on timing whether there is a dead letter, and whose it is."""
    return sent.ttl_ms == s.BRIEF_MS and "topic:" in sent.address


def has_same_messages(address: str, theirs: list[str], ours: list[str], sent) -> bool:
    """ActiveMQ.DLQ takes a message that several queues or subscribers have rejected for a
    duplicate, and keeps it once. quorumq keeps the dead letter of each."""
    if address != s.DEAD_LETTERS:
        return theirs == ours
    missing = Counter(theirs) - Counter(ours)
    surplus = Counter(ours) - Counter(theirs)
    copies = {body for body in theirs if sent[body].address not in s.QUEUES}
    expired = {body for body, one in sent.items() if _may_expire_in_topic(one)}
    return missing.keys() <= expired and surplus.keys() <= copies | expired
