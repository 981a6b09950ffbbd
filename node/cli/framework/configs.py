"""Parses the settings of topics, subscriptions and queues from options and NAME=VALUE pairs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click
from google.protobuf.message import Message

from node.base.config.values import ValueRefused, parse_bytes, parse_duration_ms, parse_number
from node.cli.framework.output import enum_name
from node.cli.framework.quantities import is_unlimited
from node.cli.framework.session import pairs_option, parse_pairs

F = TypeVar("F", bound=Callable[..., Any])

_YES_OR_NO = {"yes": True, "true": True, "no": False, "false": False}


def config_option(config: type[Message]) -> Callable[[F], F]:
    names = ", ".join(field.name for field in config.DESCRIPTOR.fields)
    return pairs_option(
        "--config", "more", help=f"Set a setting by name. Can be repeated. Settings: {names}."
    )


def settings_given(
    config: type[Message], more: tuple[str, ...], given: dict[str, Any], *, option: str = "--config"
) -> dict[str, Any]:
    """Merges the pairs in `more` with the options in `given`. Raises click.BadParameter."""
    pairs: list[tuple[str, str]] = parse_pairs(more, option=option)
    pairs += [(name, str(value)) for name, value in given.items() if value is not None]
    values: dict[str, int | str] = {}
    for name, text in pairs:
        if name in values:
            raise click.BadParameter(f"{name} is given twice")
        values[name] = field_value(_field_of(config, name), text)
    return values


reset_option = click.option(
    "--reset",
    multiple=True,
    metavar="NAME",
    help="Reset a setting to its default. Can be repeated.",
)


def changes_given(
    config: type[Message], more: tuple[str, ...], given: dict[str, Any], reset: tuple[str, ...]
) -> dict[str, Any]:
    """Returns the settings that an `alter` command changes, and validates the names in `reset`.

    Raises click.UsageError.
    """
    wanted = settings_given(config, more, given)
    for name in reset:
        _field_of(config, name)
        if name in wanted:
            raise click.UsageError(f"{name} is to be changed, and to be reset")
    if not wanted and not reset:
        raise click.UsageError("nothing to change")
    return wanted


def _field_of(config: type[Message], name: str) -> Any:
    """Raises click.BadParameter."""
    field = config.DESCRIPTOR.fields_by_name.get(name)
    if field is None:
        known = ", ".join(config.DESCRIPTOR.fields_by_name)
        raise click.BadParameter(f"there is no setting {name!r}, only {known}")
    return field


def field_value(field: Any, text: str) -> int | str:
    """Parses text by the type of a protobuf field, and by the unit in the field's name."""
    if field.enum_type is not None:
        for value in field.enum_type.values:
            if enum_name(field.enum_type, value.number) == text.upper().replace("-", "_"):
                return int(value.number)
        names = (enum_name(field.enum_type, value.number) for value in field.enum_type.values[1:])
        raise click.BadParameter(f"{field.name} is one of {', '.join(names)}, not {text!r}")
    if field.type == field.TYPE_STRING:
        return text
    if field.type == field.TYPE_BOOL:
        if text.lower() not in _YES_OR_NO:
            raise click.BadParameter(f"{field.name} is yes or no, not {text!r}")
        return _YES_OR_NO[text.lower()]
    if is_unlimited(field.name, text):
        return 0
    words = field.name.split("_")
    if "bytes" in words:
        parser = parse_bytes
    elif "ms" in words:
        parser = parse_duration_ms
    else:
        parser = parse_number
    least = -(1 << 31) if field.type == field.TYPE_INT32 else 0
    try:
        number = parser(least)(text)
    except ValueRefused as error:
        raise click.BadParameter(f"{field.name}: {error}") from error
    if field.type == field.TYPE_UINT32 and number >= 1 << 32:
        raise click.BadParameter(f"{field.name}: {text} is above {(1 << 32) - 1}")
    return number
