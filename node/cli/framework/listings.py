"""Defines the options of the commands that list topics, subscriptions or queues."""

from __future__ import annotations

import click

from node.cli.framework import failures, numbers

contains_option = click.option(
    "--contains", default="", help="List only names that contain this text, ignoring case."
)
limit_option = numbers.limit_option(
    "--limit", default=100_000, help="List at most this many, and warn if there are more."
)


def limited[T](found: list[T], limit: int, flag: str = "--limit") -> list[T]:
    """Takes the result of a listing whose limit was one higher."""
    if len(found) > limit:
        failures.warn(f"only the first {limit:,} are listed: narrow the list, or raise {flag}")
    return found[:limit]
