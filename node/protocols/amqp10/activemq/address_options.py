"""Reads the options in the address of a source, as in `orders?consumer.exclusive=true`."""

from __future__ import annotations

from dataclasses import replace
from urllib.parse import parse_qsl

from node.base.filters.selector.parser import conjunction
from node.protocols.activemq.destinations.consumer_options import OPTION_NAMES, with_options
from node.protocols.activemq.destinations.destination import Kind
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.amqp10.errors import Amqp10Error, Condition

_PREFIX = "consumer."
_OPTIONS_MAX = 100
# ActiveMQ accepts these too. They are internal properties of its consumers.
_IGNORED = (
    *("clientId", "currentPrefetchSize", "networkSubscription"),
    *("lastDeliveredSequenceId", "commandId", "responseRequired"),
)


def with_address_options(base: SubscribeOptions, address: str) -> SubscribeOptions:
    """Raises Amqp10Error. As in ActiveMQ, the link's credit replaces `prefetchSize`."""
    inapplicable = [*_IGNORED]
    if any(member.is_topic for member in base.destination.parts()) or base.is_browser:
        inapplicable.append("browser")
    if base.destination.kind is not Kind.TOPIC or base.durable_name:
        inapplicable.append("subscriptionName")
    try:
        given = _consumer_options(address.partition("?")[2])
        applied = {_PREFIX + name: text for name, text in given.items() if name not in inapplicable}
        options = with_options(base, applied, _PREFIX)
    except ValueError as error:
        raise Amqp10Error(Condition.INVALID_FIELD, str(error)) from None
    options = _with_link_filters(options, base)
    ignored = [_PREFIX + name for name in given if name in inapplicable]
    return replace(options, prefetch=None, ignored=(*options.ignored, *ignored))


def _with_link_filters(options: SubscribeOptions, link: SubscribeOptions) -> SubscribeOptions:
    """A message has to pass the filters of both the address and the link. Raises Amqp10Error."""
    has_queue = not all(member.is_topic for member in options.destination.parts())
    if options.is_no_local and not link.is_no_local and has_queue:
        raise Amqp10Error(Condition.NOT_IMPLEMENTED, f"{_PREFIX}noLocal applies only to topics")
    selector = options.selector or link.selector
    if link.selector not in ("", selector):
        selector = conjunction(selector, link.selector)
    return replace(options, selector=selector, is_no_local=options.is_no_local or link.is_no_local)


def _consumer_options(query: str) -> dict[str, str]:
    """Returns the options by their names without the prefix. Raises ValueError."""
    if query.count("&") >= _OPTIONS_MAX:
        raise ValueError(f"an address may have {_OPTIONS_MAX} options")
    pairs = parse_qsl(query, keep_blank_values=True)
    given = {name.removeprefix(_PREFIX): text for name, text in pairs if name.startswith(_PREFIX)}
    for name in given:
        if name not in OPTION_NAMES and name not in _IGNORED:
            raise ValueError(f"the option {_PREFIX}{name[:100]} is unknown")
    return given
