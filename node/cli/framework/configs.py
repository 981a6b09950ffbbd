"""Parses the settings of topics, subscriptions and queues from options and NAME=VALUE pairs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click
from google.protobuf.message import Message

from node.base.config.field_values import field_value
from node.cli.framework.session import pairs_option, parse_pairs


def config_option[F: Callable[..., Any]](config: type[Message]) -> Callable[[F], F]:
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
        try:
            values[name] = field_value(_field_of(config, name), text)
        except ValueError as error:
            raise click.BadParameter(str(error)) from error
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
