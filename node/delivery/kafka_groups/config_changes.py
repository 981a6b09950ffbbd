"""Stores the configs of groups, and passes them on to the queues of share groups."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from cluster.controller.commands import CatalogCommand
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups.configs import config_row, stored_configs
from node.delivery.kafka_groups.share_queues import QUEUE_CONFIGS, ShareQueues
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.group_records import object_name, stored_group
from node.store.metadata.objects.model import GROUP_CONFIG_KIND, StoredObject
from node.v1.group_configs_pb2 import GroupConfigs
from node.v1.groups_pb2 import STORED_GROUP_TYPE_SHARE

# This edits the present configs in place, and raises an exception if the result is invalid.
ConfigEdit = Callable[[GroupConfigs], None]


@dataclass(eq=False, repr=False)
class GroupConfigChanges:
    """Alters a Kafka group's configs in the catalog, from any node. `key` is the group's escaped
    name."""

    _objects: CatalogObjects
    _queues: ShareQueues

    def __post_init__(self) -> None:
        self._catalog = self._objects.catalog
        self.refresh = self._objects.refresh

    def edited(self, key: str, edit: ConfigEdit) -> GroupConfigs:
        """Returns what the configs would become."""
        configs = stored_configs(self._catalog, key)
        edit(configs)
        return configs

    async def change(
        self, key: str, edit: ConfigEdit, names: Collection[str], deadline: Deadline
    ) -> None:
        """Stores the edited configs, or deletes their catalog object if none remain.

        A share group's queues receive the configs in `names` even if their values stay the same, so
        that a retry completes a change that was interrupted.
        """

        def put(request_id: int) -> CatalogCommand | None:
            configs = self.edited(key, edit)
            row = config_row(self._catalog, key)
            if not configs.values or configs == stored_configs(self._catalog, key):
                return None
            value = configs.SerializeToString(deterministic=True)
            return PutObject.over(row, GROUP_CONFIG_KIND, object_name(key), value, request_id)

        def row_to_delete() -> StoredObject | None:
            return None if self.edited(key, edit).values else config_row(self._catalog, key)

        if await self._objects.write(put, deadline) is None:
            await self._objects.delete(row_to_delete, deadline)
        record = stored_group(self._catalog, key)
        queue_configs = [name for name in QUEUE_CONFIGS if name in names]
        if queue_configs and record is not None and record.type == STORED_GROUP_TYPE_SHARE:
            await ask_each(
                record.topics,
                lambda topic: self._queues.configure(key, topic, queue_configs, deadline),
            )
