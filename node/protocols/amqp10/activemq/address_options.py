"""Reads the options in the address of a source, as in `orders?consumer.exclusive=true`."""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter
from urllib.parse import parse_qsl

from node.protocols.activemq.destinations.consumer_options import OPTION_NAMES, with_options
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.amqp10.errors import Amqp10Error, Condition

_PREFIX = "consumer."
_QUERY_LENGTH_MAX = 1_000
# These options come from the fields and filters of the link's source. An address must not change
# them, because the client relies on the values that it has sent there.
_of_source = attrgetter("selector", "is_no_local", "is_browser", "durable_name")


def with_address_options(base: SubscribeOptions, address: str) -> SubscribeOptions:
    """Raises Amqp10Error. As in ActiveMQ, the link's credit replaces `prefetchSize`."""
    query = address.partition("?")[2]
    try:
        options = with_options(base, _parsed(query), _PREFIX)
    except ValueError as error:
        raise Amqp10Error(Condition.INVALID_FIELD, str(error)) from None
    if _of_source(options) != _of_source(base):
        text = "selector, noLocal, browser and subscriptionName cannot be options of an address"
        raise Amqp10Error(Condition.NOT_IMPLEMENTED, text)
    return replace(options, prefetch=None)


def _parsed(query: str) -> dict[str, str]:
    if len(query) > _QUERY_LENGTH_MAX:
        raise ValueError(f"the options of an address may have {_QUERY_LENGTH_MAX} characters")
    given = dict(parse_qsl(query, keep_blank_values=True))
    for name in given:
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) not in OPTION_NAMES:
            raise ValueError(f"the option {name[:100]} is unknown")
    return given
