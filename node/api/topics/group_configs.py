"""Defines the calls on the configs of Kafka groups, which any node serves.

A group's `key` is its escaped name, which is also the name of its subscription in each topic.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from node.api.access.admission import Admission
from node.api.access.authors import author_of
from node.api.access.rules import denied, missing_right
from node.api.auth.permissions import ALL_TOPICS, Action, Permission
from node.api.context import RequestContext
from node.api.events.changes import caller_of, describe_difference
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.delivery.kafka_groups.config_changes import ConfigEdit, GroupConfigChanges
from node.delivery.kafka_groups.configs import (
    COPY_RECORD_CONFIG,
    DEAD_LETTER_CONFIG,
    DEFAULT_SETTINGS,
    group_settings,
    reset_age_ms,
    stored_configs,
)
from node.store.metadata.events.model import StoredEvent
from node.store.metadata.events.names import group_resource
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.objects.model import GROUP_CONFIG_KIND
from node.store.metadata.topics.names import escape
from node.v1.group_configs_pb2 import GroupConfigs
from node.v1.objects_pb2 import AuditedObject

__all__ = [
    "COPY_RECORD_CONFIG",
    "DEAD_LETTER_CONFIG",
    "DEFAULT_SETTINGS",
    "GroupConfigApi",
    "reset_age_ms",
]


class GroupConfigApi:
    """Reads and changes group configs. The caller needs an ACL entry on the group, a right on the
    cluster, or `admin` on all of the group's subscriptions. The calls raise RequestRefused."""

    def __init__(self, changes: GroupConfigChanges, admission: Admission) -> None:
        self._changes = changes
        self._admission = admission
        self._catalog = admission.catalog

    async def describe(self, name: str, context: RequestContext) -> Mapping[str, str]:
        """Returns the configs that have been set."""
        with await self._admission.admit("DescribeGroupConfigs", context):
            await self._changes.refresh(Deadline.of(context))
            self._require("DescribeGroupConfigs", Action.DESCRIBE_CONFIGS, name, context)
            return dict(stored_configs(self._catalog, escape(name)).values)

    async def configured_groups(self, context: RequestContext) -> list[str]:
        with await self._admission.admit("ListConfigResources", context):
            await self._changes.refresh(Deadline.of(context))
            needed = Permission(Action.DESCRIBE_CONFIGS)
            if not context.has(needed):
                self._deny("ListConfigResources", context, missing_right(context, needed))
            rows = paced(list(self._catalog.objects_of(GROUP_CONFIG_KIND)))
            return sorted([GroupConfigs.FromString(row.value).name async for row in rows])

    async def alter(
        self,
        name: str,
        edit: ConfigEdit,
        names: Collection[str],
        context: RequestContext,
        *,
        validate_only: bool,
    ) -> None:
        """Applies `edit`, which sets or removes the configs in `names`.

        A dead-letter topic can receive the group's records. Naming one therefore needs the right to
        read those, and stores the caller as its author for later checks.
        """
        key = escape(name)
        deadline = Deadline.of(context)
        changes_target = DEAD_LETTER_CONFIG in names
        with await self._admission.admit("AlterGroupConfigs", context):
            await self._changes.refresh(deadline)
            self._require("AlterGroupConfigs", Action.ALTER_CONFIGS, name, context)
            dead_letter_topic = self._changes.edited(key, edit).dead_letter_topic
            copies_records = group_settings(
                self._catalog, key
            ).errors_deadletterqueue_copy_record_enable
            may_begin_copying = COPY_RECORD_CONFIG in names and not copies_records
            if dead_letter_topic and (changes_target or may_begin_copying):
                self._require_reading(key, context)

        def edit_as_author(configs: GroupConfigs) -> None:
            edit(configs)
            if changes_target:
                configs.ClearField("dead_letter_author")
                if dead_letter_topic and context.restricted_user:
                    configs.dead_letter_author.CopyFrom(author_of(context.principal))

        def dead_letter_rights() -> Iterator[Permission]:
            if dead_letter_topic and changes_target:
                # The target will get records of whichever topics the group subscribes to.
                effects = (Permission(Action.CONSUME, ALL_TOPICS, key),)
                yield Permission(Action.PRODUCE, dead_letter_topic, effects=effects)

        async def store() -> None:
            if not validate_only:
                await self._changes.change(key, edit_as_author, names, deadline)

        before = stored_configs(self._catalog, key).values
        audited = AuditedObject(kind=GROUP_CONFIG_KIND, name=key)
        await self._admission.run_change(
            "AlterGroupConfigs", context, audited, dead_letter_rights, store
        )
        await self._record_difference(name, before, context)

    async def _record_difference(
        self, name: str, before: Mapping[str, str], context: RequestContext
    ) -> None:
        """Adds an entry to the event log if the group's configs are no longer as `before`."""
        key = escape(name)
        if detail := describe_difference(before, stored_configs(self._catalog, key).values):
            group = group_resource(name)
            event = StoredEvent(
                "AlterGroupConfigs", group, caller=caller_of(context), detail=detail
            )
            await self._admission.changes.log.record(event)

    def allows(self, action: Action, name: str, context: RequestContext) -> bool:
        """`action` is DESCRIBE_CONFIGS or ALTER_CONFIGS."""
        key = escape(name)
        authorizer = context.authorizer
        if context.is_denied_group(action, key):
            return False
        if authorizer is None or authorizer.allows_group(context.principal, action, key):
            return True
        on_topics = self._topic_rights(Action.ADMIN, key)
        on_cluster = Permission(Action.ADMIN if action is Action.ALTER_CONFIGS else action)
        if context.has(on_cluster):
            return True
        # A group without topics must not be open to everyone.
        return bool(on_topics) and all(map(context.has, on_topics))

    def _require_reading(self, key: str, context: RequestContext) -> None:
        """Requires `consume` on the group's topics. `admit_share_target` checks later topics."""
        if not all(map(context.has, self._topic_rights(Action.CONSUME, key))):
            text = f"{context.principal.name} lacks 'consume' on a topic of the group"
            self._deny("AlterGroupConfigs", context, denied(text))

    def _topic_rights(self, action: Action, key: str) -> list[Permission]:
        record = stored_group(self._catalog, key)
        return [Permission(action, topic, key) for topic in record.topics] if record else []

    def _require(self, operation: str, action: Action, name: str, context: RequestContext) -> None:
        if not self.allows(action, name, context):
            text = f"{context.principal.name} lacks a right on the group or on its topics"
            self._deny(operation, context, denied(text))

    def _deny(self, operation: str, context: RequestContext, refused: RequestRefused) -> None:
        self._admission.record_denial(operation, context, refused)
        raise refused
