"""Turns the errors of the engine for definitions into those of a command."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from node.cli.framework import failures
from node.definitions.errors import DefinitionsRefused
from node.protocols.rabbitmq_json.items import InvalidDefinitions

_PROBLEMS_SHOWN = 20


@contextmanager
def as_failures(refusal_reason: str = "INCOMPLETE") -> Iterator[None]:
    """Prints each problem on a line of its own, and raises CommandFailed for the last line."""
    try:
        yield
    except InvalidDefinitions as error:
        *others, last = str(error).splitlines()
        for line in others:
            failures.tell("BAD_INPUT", line)
        raise failures.bad_input(last) from None
    except DefinitionsRefused as error:
        for problem in error.problems[:_PROBLEMS_SHOWN]:
            failures.tell("REFUSED", problem)
        raise failures.CommandFailed(refusal_reason, str(error)) from None
