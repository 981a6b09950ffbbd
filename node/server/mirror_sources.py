"""Lists the drivers of the other brokers that a mirror can copy from."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib import import_module

from node.api.broker import BrokerApi
from node.base.rpc.errors import RequestRefused
from node.messaging.mirrors.run import SourceDriver

# By scheme: the module of node/protocols/sources/ and its class, which takes the broker API.
_DRIVERS = {
    "kafka": ("kafka.driver", "KafkaSource"),
    "redis": ("redis.driver", "RedisSource"),
    "amqp": ("drains.amqp", "AmqpSource"),
    "stomp": ("drains.stomp", "StompSource"),
    "openwire": ("drains.openwire", "OpenWireSource"),
    "sqs": ("drains.sqs", "SqsSource"),
}


def source_drivers(api: BrokerApi) -> dict[str, Callable[[], SourceDriver]]:
    """Returns a function for each scheme. It imports the driver, so an unused one costs nothing."""
    return {scheme: partial(_new_driver, api, scheme) for scheme in _DRIVERS}


def _new_driver(api: BrokerApi, scheme: str) -> SourceDriver:
    module, name = _DRIVERS[scheme]
    try:
        driver: SourceDriver = getattr(import_module(f"node.protocols.sources.{module}"), name)(api)
    except ModuleNotFoundError as error:
        text = (
            f"{scheme}:// needs the package {error.name}; install the extra `mirrors` on all nodes"
        )
        raise RequestRefused("FEATURE_NOT_ENABLED", text, feature="mirrors") from error
    return driver
