"""Policies, which give settings to resources by name. policies.proto describes the results."""

from __future__ import annotations

from datetime import timedelta
from typing import Literal

from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.arguments import config_message, methods_name_arguments
from quorumq.routing import chosen_numbers
from quorumq.v1 import policies_pb2 as pb

PolicyTarget = Literal["all", "queues", "topics", "exchanges", "classic-queues", "quorum-queues"]

POLICY_TARGETS = {
    "all": pb.POLICY_TARGET_ALL,
    "queues": pb.POLICY_TARGET_QUEUES,
    "topics": pb.POLICY_TARGET_TOPICS,
    "exchanges": pb.POLICY_TARGET_EXCHANGES,
    "classic-queues": pb.POLICY_TARGET_CLASSIC_QUEUES,
    "quorum-queues": pb.POLICY_TARGET_QUORUM_QUEUES,
}
POLICY_MATCHINGS = {"native": pb.POLICY_MATCHING_NATIVE, "rabbitmq": pb.POLICY_MATCHING_RABBITMQ}


@methods_name_arguments
class Policies(ServiceCalls):
    """Manages policies, which apply settings to the resources whose names match a pattern.

    It is available as `client.policies`. Results and `timeout_ms` work as in `Admin`.

    ```python
    await client.policies.set_policy("bounded", "^reports-", apply_to="queues", length_max=1000)
    await client.routing.declare_queue("reports-eu")
    effective = await client.policies.get_effective_settings(queue="reports-eu")
    print(effective.settings.length_max)
    await client.policies.delete_policy("bounded")
    ```

    ```text
    1000
    ```
    """

    async def set_policy(
        self,
        /,
        name: str,
        pattern: str,
        *,
        namespace: str = "default",
        apply_to: PolicyTarget = "all",
        priority: int = 0,
        is_operator: bool = False,
        matching: Literal["native", "rabbitmq"] | None = None,
        ignored_keys_json: str = "",
        validate_only: bool = False,
        allow_data_loss: bool = False,
        consent: bytes = b"",
        **settings: int | timedelta | str | None,
    ) -> pb.SetPolicyResponse:
        """Creates or replaces a policy.

        A change that would delete data raises FailedPrecondition unless `allow_data_loss` is set.

        Args:
            pattern: A regular expression, which may match anywhere in a resource's name.
            apply_to: The kinds of resources to match.
            priority: If several policies match, the one with the highest priority applies.
            is_operator: Whether it is an operator policy, which applies besides the ordinary one.
            matching: The rule by which the policy skips types of queues; see PolicyMatching.
            ignored_keys_json: Keys of a RabbitMQ policy to store, although they have no effect.
            validate_only: Whether to change nothing, and only report the `impact`.
            consent: The `impact.consent` of such a call, which allows the loss that it reported.
            **settings: Fields of PolicySettings, as in `length_max=10, overflow="reject-publish"`.
        """
        if apply_to not in POLICY_TARGETS:
            raise ValueError(f"apply_to is one of {', '.join(POLICY_TARGETS)}, not {apply_to!r}")
        if matching is not None and matching not in POLICY_MATCHINGS:
            raise ValueError(f"matching is one of {', '.join(POLICY_MATCHINGS)}, not {matching!r}")
        settings |= chosen_numbers(settings)
        policy = pb.Policy(
            namespace=namespace,
            name=name,
            pattern=pattern,
            target=POLICY_TARGETS[apply_to],
            priority=priority,
            is_operator=is_operator,
            settings=config_message(pb.PolicySettings, settings),
            ignored_keys_json=ignored_keys_json,
            matching=POLICY_MATCHINGS[matching] if matching else None,
        )
        return await self.put_policy(
            policy, validate_only=validate_only, allow_data_loss=allow_data_loss, consent=consent
        )

    async def put_policy(
        self,
        policy: pb.Policy,
        *,
        validate_only: bool = False,
        allow_data_loss: bool = False,
        consent: bytes = b"",
        expected: pb.Policy | None = None,
    ) -> pb.SetPolicyResponse:
        """Works like `set_policy` for a Policy message, such as one from `list_policies`.

        With `expected`, the policy as it was listed, it raises FailedPrecondition if somebody else
        has changed or deleted the policy since.
        """
        request = pb.SetPolicyRequest(
            policy=policy,
            validate_only=validate_only,
            allow_data_loss=allow_data_loss,
            consent=consent,
            expected=expected,
        )
        return await self._call(methods.SET_POLICY, request)

    async def delete_policy(
        self,
        name: str,
        *,
        namespace: str = "default",
        is_operator: bool = False,
        validate_only: bool = False,
        allow_data_loss: bool = False,
        consent: bytes = b"",
    ) -> pb.DeletePolicyResponse:
        """Deletes a policy.

        The settings that apply in its place can delete data, so the options and errors are those of
        `set_policy`.
        """
        request = pb.DeletePolicyRequest(
            namespace=namespace,
            name=name,
            is_operator=is_operator,
            validate_only=validate_only,
            allow_data_loss=allow_data_loss,
            consent=consent,
        )
        return await self._call(methods.DELETE_POLICY, request)

    async def list_policies(self, *, namespace: str | None = None) -> list[pb.Policy]:
        """Returns the policies and operator policies of one namespace or of all."""
        request = pb.ListPoliciesRequest(namespace=namespace, all_namespaces=namespace is None)
        pages = self._pages(methods.LIST_POLICIES, request)
        return [policy async for page in pages for policy in page.policies]

    async def get_effective_settings(
        self,
        *,
        queue: str | None = None,
        topic: str | None = None,
        subscription: str = "",
        exchange: str | None = None,
        namespace: str = "",
    ) -> pb.GetEffectiveSettingsResponse:
        """Returns the values that apply to a resource, and where each comes from.

        `subscription` names a queue subscription of `topic`. The namespace is by default that of
        the topic. Raises NotFound.
        """
        if [queue, topic, exchange].count(None) != 2:
            raise ValueError("give exactly one of queue, topic and exchange")
        request = pb.GetEffectiveSettingsRequest(
            namespace=namespace,
            queue=queue,
            topic=topic,
            subscription=subscription,
            exchange=exchange,
        )
        return await self._call(methods.GET_EFFECTIVE_SETTINGS, request)
