"""Adds the effective settings and their sources to the description of a resource."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Any, NamedTuple

from node.base.field_text import enum_name
from node.cli.framework import failures
from node.cli.framework.output import as_dict, shown, shown_field, table
from node.cli.framework.session import current_output, current_settings, run
from quorumq import Client, QuorumqError
from quorumq.v1 import policies_pb2 as pb

_TIMEOUT_S = 3.0


class EffectiveSettings(NamedTuple):
    """The settings that apply to a resource after defaults and policies.

    `response` is None if the node is too old, refuses or does not answer. Nothing is shown then.
    """

    response: pb.GetEffectiveSettingsResponse | None = None

    def fields(self) -> dict[str, Any]:
        """Returns what the resource's JSON document gains."""
        if self.response is None or current_output().form == "table":
            return {}
        sources = {
            name: enum_name(pb.SettingSource.DESCRIPTOR, source)
            for name, source in sorted(self.response.sources.items())
        }
        return {"effective": as_dict(self.response) | {"sources": sources}}

    def print_table(self) -> None:
        response = self.response
        if response is None or current_output().form != "table":
            return
        origins = {pb.SETTING_SOURCE_DEFAULT: "default", pb.SETTING_SOURCE_OWN: "own"}
        origins |= _policy_names(response)
        values = readable_settings(response.settings)
        rows = [
            [name, shown_field(values, name), origins.get(response.sources[name], "-")]
            for name in values
        ]
        if rows:
            table(rows, ["effective setting", "value", "source"])
        for warning in response.warnings:
            failures.warn(warning)

    def warn_if_overridden(self, changed: Collection[str]) -> None:
        """Warns of each of these settings for which a policy's value applies instead."""
        if (response := self.response) is None:
            return
        values = readable_settings(response.settings)
        for name in values:
            if name not in changed:
                continue
            if policy := _policy_names(response).get(response.sources[name]):
                failures.warn(f"{name} is {shown_field(values, name)} as long as {policy} applies")


def _policy_names(response: pb.GetEffectiveSettingsResponse) -> dict[pb.SettingSource, str]:
    policy = shown(response.policy_name)
    operator_policy = shown(response.operator_policy_name)
    return {
        pb.SETTING_SOURCE_POLICY: f"policy {policy}",
        pb.SETTING_SOURCE_OPERATOR_POLICY: f"operator policy {operator_policy}",
    }


def describe_with_settings[T](
    describe: Callable[[Client], Awaitable[T]], *, changes: bool = False, **resource: str
) -> tuple[T, EffectiveSettings]:
    """Runs `describe`, and then fetches the effective settings on the same connection.

    `resource` has the arguments of `Policies.get_effective_settings`.
    """

    async def work(client: Client) -> tuple[T, EffectiveSettings]:
        described = await describe(client)
        client.policies.timeout_ms = min(_TIMEOUT_S, current_settings().timeout_s) * 1000
        with suppress(QuorumqError):
            response = await client.policies.get_effective_settings(**resource)
            return described, EffectiveSettings(response)
        return described, EffectiveSettings()

    return run(work, changes=changes)


def readable_settings(settings: pb.PolicySettings) -> dict[str, Any]:
    """Returns the settings as a dict, with `''` for an empty name, which would look unset."""
    return {name: "''" if value == "" else value for name, value in as_dict(settings).items()}
