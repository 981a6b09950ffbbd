"""The commands for schedules, for the Python library."""

from __future__ import annotations

from typing import Any

from google.protobuf.json_format import MessageToDict

import quorumq
from clients.conformance.driver import Json
from clients.conformance.python_routing import published


class ScheduleCommands:
    """The library takes the fields of the record as keyword arguments."""

    _clients: dict[str, quorumq.Client]

    async def schedules_create(self, client: str, record: Json, **arguments: Any) -> Json:
        fields = published(record)
        fields["subject"] = fields.pop("routing_key")
        schedules = self._clients[client].schedules
        return MessageToDict(await schedules.create_schedule(**fields, **arguments))

    async def schedules_list(self, client: str, **arguments: Any) -> Json:
        if arguments.get("namespace") == "*":
            arguments["namespace"] = None
        found = await self._clients[client].schedules.list_schedules(**arguments)
        return {"schedules": [MessageToDict(schedule) for schedule in found]}

    async def schedules_cancel(self, client: str, **arguments: Any) -> Json:
        return {"existed": await self._clients[client].schedules.cancel_schedule(**arguments)}
