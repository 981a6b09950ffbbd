"""Prints a JSON list of the public names, parameters, commands, flags and settings."""

import importlib
import inspect
import json

import click

from node.base.config.settings import SETTINGS
from node.cli.root import cli

MODULES = ("quorumq", "quorumq.blocking", "quorumq.errors", "quorumq.testing")
# The library never returns these tuples, so no program unpacks them, and they may gain a field.
BUILT_BY_PROGRAMS = ("RecordOptions",)


def parameters(path, function):
    for place, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            yield f"{path} takes {parameter.name}"
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"{path} takes {parameter.name} at position {place}"
        if parameter.default is not parameter.empty:
            yield f"{path} does not require {parameter.name}"


def members(path, value):
    yield path
    if inspect.isfunction(value):
        yield from parameters(path, value)
    if not inspect.isclass(value):
        return
    if value.__name__ in BUILT_BY_PROGRAMS:
        yield from parameters(path, value)
    elif hasattr(value, "_fields"):
        yield f"{path} unpacks to {value._fields}"
    if issubclass(value, Exception):
        yield from (f"{path} is caught as {base.__name__}" for base in value.__mro__)
    for name, member in inspect.getmembers(value):
        if not name.startswith("_"):
            yield f"{path}.{name}"
            if inspect.isfunction(member):
                yield from parameters(f"{path}.{name}", member)


def library():
    for module in MODULES:
        for name, value in vars(importlib.import_module(module)).items():
            if not name.startswith("_") and getattr(value, "__module__", "").startswith(module):
                yield from members(f"{module}.{name}", value)


def commands(path, command):
    """Yields what `--help` shows."""
    if command.hidden:
        return
    yield path
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            for flag in (*option.opts, *option.secondary_opts):
                yield f"{path} {flag}"
                yield from (f"{path} {flag} {c}" for c in getattr(option.type, "choices", ()))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(f"{path} {name}", command.get_command(context, name))


if __name__ == "__main__":
    settings = [f"setting {setting.name}" for setting in SETTINGS]
    print(json.dumps([*library(), *commands("quorumq", cli), *settings]))
