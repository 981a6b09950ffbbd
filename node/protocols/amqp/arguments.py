"""Converts the arguments of queue and exchange declarations to typed settings, and back.

As in RabbitMQ, unknown arguments are stored and have no effect. The functions are pure, and take
the values of an AMQP table or of JSON. *Recorded* arguments are those of the declaration, which
`arguments_json` keeps. *Derived* arguments are computed from the typed settings.

Error texts such as `{value_negative,-1}` imitate the Erlang terms in RabbitMQ's errors.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

from node.api.queues.ages import format_age, parse_age_ms
from node.api.queues.arguments import (
    ARGUMENTS_BYTES_MAX,
    DELIVERY_LIMIT_MAX,
    SNS_TOPIC_ATTRIBUTES,
    SNS_TOPIC_BYTES_MAX,
)
from node.api.queues.arguments import queue_type as queue_type
from node.protocols.amqp.json_tables import json_text
from quorumq.routing import DEAD_LETTER_STRATEGIES, OVERFLOWS, QUEUE_CHOICES
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2

ALTERNATE_EXCHANGE = "alternate-exchange"
CONSUMER_TIMEOUT = "x-consumer-timeout"  # of a queue or a consumer
EXCHANGE_TYPES = {
    "direct": routing_pb2.EXCHANGE_TYPE_DIRECT,
    "fanout": routing_pb2.EXCHANGE_TYPE_FANOUT,
    "topic": routing_pb2.EXCHANGE_TYPE_TOPIC,
    "headers": routing_pb2.EXCHANGE_TYPE_HEADERS,
    "x-consistent-hash": routing_pb2.EXCHANGE_TYPE_CONSISTENT_HASH,
}
# An exchange of this type routes by the type that its argument DELAYED_TYPE names.
DELAYED_EXCHANGE = "x-delayed-message"
DELAYED_TYPE = "x-delayed-type"
DECLARABLE_TYPES = (*EXCHANGE_TYPES, DELAYED_EXCHANGE)
HASH_ARGUMENTS = {"hash_header": "hash-header", "hash_property": "hash-property"}
QUEUE_TYPES = ("classic", "quorum", "stream")
TEN_YEARS_MS = 315_360_000_000
_LENGTH_MAX = 2**53 - 1
_NAME_BYTES_MAX = 255
_DEFAULTS = {"x-overflow": "drop-head"}
_QUORUM_DELIVERY_LIMIT = 20
_QUORUM_HIGH_PRIORITY = 5
_TYPE_NAMES = {
    bool: "bool",
    int: "long",
    float: "double",
    str: "longstr",
    bytes: "binary",
    list: "array",
    dict: "table",
    type(None): "void",
}


class InvalidArgument(ValueError):
    """Reports an argument whose type or value is not acceptable."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"invalid arg '{name}': {why}")
        self.name = name
        self.why = why


class MaxAgeWithoutStream(InvalidArgument):
    def __init__(self) -> None:
        super().__init__("x-max-age", "only streams support it; use x-message-ttl")


def _typed(value: object, kind: type) -> Any:
    if type(value) is not kind:
        raise ValueError(f"{{unacceptable_type,{_TYPE_NAMES.get(type(value), 'other')}}}")
    return value


def _number(value: object, *, least: int = 0, most: int = 2**64) -> int:
    number: int = _typed(value, int)
    if 0 < number < least:
        raise ValueError(f"{{value_too_small,{number}}}")
    if number < least:
        raise ValueError(f"{{value_{'negative' if number else 'zero'},{number}}}")
    if number > most:
        raise ValueError(f"{{value_too_large,{number}}}")
    return number


def _length(value: object) -> int:
    return min(_number(value), _LENGTH_MAX)


def _delivery_limit(value: object) -> int | None:
    """A negative limit means none. The queue takes a very high one from `arguments_json`."""
    limit: int = _typed(value, int)
    return limit if 0 <= limit <= DELIVERY_LIMIT_MAX else None


def ack_timeout_ms(value: object) -> int | None:
    """Ignores an invalid value, as releases that did not know the argument have done."""
    return min(value, TEN_YEARS_MS) if type(value) is int and value > 0 else None


def _name(value: object) -> str:
    text: str = _typed(value, str)
    if len(text.encode()) > _NAME_BYTES_MAX:
        raise ValueError(f"it is longer than {_NAME_BYTES_MAX} bytes")
    return text


def _keyword(value: object, *, known: tuple[str, ...]) -> str:
    if _typed(value, str) not in known:
        raise ValueError(f"'{value}' is not one of {', '.join(known)}")
    return str(value)


def _choice(numbers: Mapping[str, int], value: object) -> int:
    return numbers[_keyword(value, known=(*numbers,))]


def _age_ms(value: object) -> int:
    if (age_ms := parse_age_ms(_typed(value, str))) is None:
        raise ValueError("invalid_max_age")
    return age_ms


_NO_FIELD = ""
_Converters = dict[str, tuple[str, Callable[[object], object]]]

# For each argument, its field in QueueConfig and the function that checks and converts its value.
# An argument without a field is checked, but has no effect.
_QUEUE_ARGUMENTS: _Converters = {
    "x-queue-type": (_NO_FIELD, partial(_keyword, known=QUEUE_TYPES)),
    "x-expires": ("idle_expiry_ms", partial(_number, least=1, most=TEN_YEARS_MS)),
    "x-message-ttl": ("message_ttl_ms", partial(_number, most=TEN_YEARS_MS)),
    "x-dead-letter-exchange": ("dead_letter_exchange", _name),
    "x-dead-letter-routing-key": ("dead_letter_routing_key", _name),
    "x-dead-letter-strategy": ("dead_letter_strategy", partial(_choice, DEAD_LETTER_STRATEGIES)),
    "x-max-length": ("length_max", _length),
    "x-max-length-bytes": ("length_bytes_max", _length),
    "x-max-priority": ("priority_max", partial(_number, most=255)),
    "x-overflow": ("overflow", partial(_choice, OVERFLOWS)),
    "x-single-active-consumer": ("single_active_consumer", partial(_typed, kind=bool)),
    "x-delivery-limit": ("delivery_limit", _delivery_limit),
    CONSUMER_TIMEOUT: ("ack_timeout_ms", ack_timeout_ms),
}
_STREAM_ARGUMENTS: _Converters = {
    "x-queue-type": ("stream", bool),
    "x-max-age": ("retention_ms", _age_ms),
    "x-max-length-bytes": ("length_bytes_max", _length),
    "x-stream-max-segment-size-bytes": (_NO_FIELD, partial(_number, most=3_000_000_000)),
    "x-stream-filter-size-bytes": (_NO_FIELD, partial(_number, least=16, most=255)),
    "x-initial-cluster-size": (_NO_FIELD, partial(_number, least=1)),
    CONSUMER_TIMEOUT: ("ack_timeout_ms", ack_timeout_ms),
}
ARGUMENT_OF_FIELD = {
    field: name for name, (field, _) in (_QUEUE_ARGUMENTS | _STREAM_ARGUMENTS).items() if field
}
_KNOWN_ARGUMENTS = (
    *_QUEUE_ARGUMENTS,
    *_STREAM_ARGUMENTS,
    *HASH_ARGUMENTS.values(),
    ALTERNATE_EXCHANGE,
    DELAYED_TYPE,
)


def effective_arguments(config: pb.QueueConfig) -> set[str]:
    """Returns the arguments that have an effect on this type of queue."""
    converters = _STREAM_ARGUMENTS if config.stream else _QUEUE_ARGUMENTS
    return {name for name, (field, _) in converters.items() if field}


def queue_config(
    arguments: Mapping[str, object],
    *,
    durable: bool = False,
    auto_delete: bool = False,
    default_type: str = "",
) -> pb.QueueConfig:
    """Returns the settings that a declaration asks for. Raises InvalidArgument.

    As in RabbitMQ, the virtual host's `default_type` does not apply to a temporary queue.
    """
    if default_type and durable and not auto_delete:
        arguments = {"x-queue-type": default_type, **arguments}
    fields: dict[str, Any] = {}
    converters = _QUEUE_ARGUMENTS
    if arguments.get("x-queue-type") == "stream":
        _check_stream(arguments, durable=durable, auto_delete=auto_delete)
        converters = _STREAM_ARGUMENTS
    elif "x-max-age" in arguments:
        raise MaxAgeWithoutStream
    for name, (field, convert) in converters.items():
        if name in arguments:
            fields[field] = _converted(name, convert, arguments[name])
    fields.pop(_NO_FIELD, None)
    if "dead_letter_routing_key" in fields and "dead_letter_exchange" not in fields:
        raise InvalidArgument("x-dead-letter-routing-key", "routing_key_but_no_dlx_defined")
    config = pb.QueueConfig(durable=durable, auto_delete=auto_delete, **fields)
    config.arguments_json = _as_json({"x-queue-type": "classic", **arguments})
    if arguments.get("x-queue-type") == "quorum":
        config.shows_delivery_count = True
        if "x-delivery-limit" not in arguments:
            config.default_delivery_limit = _QUORUM_DELIVERY_LIMIT
        if "x-max-priority" not in arguments:
            config.high_priority_from = _QUORUM_HIGH_PRIORITY
    return config


def _as_json(arguments: Mapping[str, object], bytes_max: int = ARGUMENTS_BYTES_MAX) -> str:
    """Returns the stored form of the arguments, without the unknown ones unless all fit. Raises
    InvalidArgument."""
    encode = partial(json_text, bytes_max=bytes_max)
    with suppress(ValueError):
        return encode(arguments)
    known = {name: arguments[name] for name in _KNOWN_ARGUMENTS if name in arguments}
    return str(_converted("arguments", encode, known))


def unrecorded(arguments: Mapping[str, object], arguments_json: str) -> list[str]:
    """Returns what to report as ignored if the stored form lacks some of the arguments."""
    if not arguments or arguments.keys() <= json.loads(arguments_json).keys():
        return []
    return [f"an unknown argument in a declaration above {ARGUMENTS_BYTES_MAX} bytes"]


def _check_stream(arguments: Mapping[str, object], *, durable: bool, auto_delete: bool) -> None:
    for name in _QUEUE_ARGUMENTS:
        if name in arguments and name not in _STREAM_ARGUMENTS:
            raise InvalidArgument(name, "streams do not support it")
    if auto_delete or not durable:
        why = "a stream must be durable, and neither exclusive nor auto-delete"
        raise InvalidArgument("x-queue-type", why)


def exchange_config(
    kind: str, arguments: Mapping[str, object], *, durable: bool, auto_delete: bool, internal: bool
) -> routing_pb2.ExchangeConfig:
    """Returns the settings of an exchange of one of DECLARABLE_TYPES. Raises InvalidArgument."""
    is_delayed = kind == DELAYED_EXCHANGE
    if is_delayed:
        check_type = partial(_keyword, known=(*EXCHANGE_TYPES,))
        kind = str(_converted(DELAYED_TYPE, check_type, arguments.get(DELAYED_TYPE, "")))
    bytes_max = SNS_TOPIC_BYTES_MAX if SNS_TOPIC_ATTRIBUTES in arguments else ARGUMENTS_BYTES_MAX
    config = routing_pb2.ExchangeConfig(
        type=EXCHANGE_TYPES[kind],
        durable=durable,
        auto_delete=auto_delete,
        internal=internal,
        alternate_exchange=alternate_exchange(arguments),
        delayed=is_delayed,
        arguments_json=_as_json(arguments, bytes_max),
    )
    for field, name in HASH_ARGUMENTS.items():
        if name in arguments and config.type == routing_pb2.EXCHANGE_TYPE_CONSISTENT_HASH:
            setattr(config, field, _converted(name, _name, arguments[name]))
    return config


def exchange_declaration(config: routing_pb2.ExchangeConfig) -> tuple[str, dict[str, Any]]:
    """Returns an exchange's type and its recorded arguments, or derived ones if those conflict."""
    kind, derived = derived_exchange_declaration(config)
    with suppress(ValueError, RecursionError):
        given = json.loads(config.arguments_json or "{}")
        implied = exchange_config(kind, given, durable=True, auto_delete=False, internal=False)
        if derived_exchange_declaration(implied) == (kind, derived):
            return kind, json.loads(implied.arguments_json)
    return kind, derived


def derived_exchange_declaration(config: routing_pb2.ExchangeConfig) -> tuple[str, dict[str, str]]:
    """Returns the type and the fewest arguments that declare an exchange with these settings."""
    kind = next(name for name, number in EXCHANGE_TYPES.items() if number == config.type)
    arguments = {
        name: value for field, name in HASH_ARGUMENTS.items() if (value := getattr(config, field))
    }
    if config.HasField("alternate_exchange"):
        arguments[ALTERNATE_EXCHANGE] = config.alternate_exchange
    if config.delayed:
        return DELAYED_EXCHANGE, arguments | {DELAYED_TYPE: kind}
    return kind, arguments


def alternate_exchange(arguments: Mapping[str, object]) -> str | None:
    """Returns the alternate exchange that a declaration asks for. Raises InvalidArgument."""
    if ALTERNATE_EXCHANGE not in arguments:
        return None
    return str(_converted(ALTERNATE_EXCHANGE, _name, arguments[ALTERNATE_EXCHANGE]))


def _converted(name: str, convert: Callable[[object], object], value: object) -> object:
    try:
        return convert(value)
    except ValueError as error:
        raise InvalidArgument(name, str(error)) from None


def declared_arguments(config: pb.QueueConfig) -> dict[str, Any]:
    """Returns the recorded arguments of a queue, or else those that its settings imply.

    A native client can record any arguments, so those that contradict the settings do not count.
    """
    derived = _derived_arguments(config)
    if not config.HasField("arguments_json"):
        return derived
    with suppress(ValueError, RecursionError):
        text, implied = _interpreted(config.arguments_json)
        if _DEFAULTS | implied == _DEFAULTS | derived:
            return dict(json.loads(text))
    return derived


@lru_cache(maxsize=256)  # The queues of a long list have few different declarations.
def _interpreted(arguments_json: str) -> tuple[str, dict[str, Any]]:
    """Returns the arguments in stored form, and those that their settings imply."""
    config = queue_config(json.loads(arguments_json), durable=True)
    return config.arguments_json, _derived_arguments(config)


def _derived_arguments(config: pb.QueueConfig) -> dict[str, Any]:
    return {"x-queue-type": queue_type(config), **_arguments(config)}


def policy_definition(policy: pb.QueueConfig) -> dict[str, Any]:
    return {name.removeprefix("x-"): value for name, value in _arguments(policy).items()}


def _arguments(config: pb.QueueConfig) -> dict[str, Any]:
    """Returns the argument for each setting that `config` has."""
    values = {field.name: value for field, value in config.ListFields()}
    values.pop("stream", None)
    if "retention_ms" in values:
        values["retention_ms"] = format_age(config.retention_ms)
    for setting, numbers in QUEUE_CHOICES.items():
        chosen = values.pop(setting, None)
        for name, number in numbers.items():
            if number == chosen:
                values[setting] = name
    return {name: values[field] for field, name in ARGUMENT_OF_FIELD.items() if field in values}
