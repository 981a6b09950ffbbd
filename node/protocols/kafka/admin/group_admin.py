"""Serves ListGroups, DescribeGroups and DeleteGroups."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from kafka.protocol.admin.groups import (
    DeleteGroupsRequest,
    DeleteGroupsResponse,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    ListGroupsRequest,
    ListGroupsResponse,
)

from node.api.topics.groups import GroupDescription, GroupState, GroupType
from node.protocols.kafka.authorized_operations import group_operations
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.group_errors import FAILURES, group_code
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute


class KafkaGroupAdmin(KafkaModule):
    """Translates the requests of administrative tools. A repeated name is answered once."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(ListGroupsRequest, 0, 5, self._list)
        yield KafkaRoute(DescribeGroupsRequest, 0, 6, self._describe, cancels_on_close=True)
        yield KafkaRoute(DeleteGroupsRequest, 0, 2, self._delete)

    async def _list(self, call: KafkaCall, request: Any) -> Any:
        try:
            groups = await self._groups.list_groups(call.context)
        except FAILURES as why:
            return ListGroupsResponse(error_code=group_code(call, why), groups=[])
        states = {state.strip().lower() for state in request.states_filter or ()}
        types = {name.strip().lower() for name in request.types_filter or ()}
        listed = await call.rows(
            ListGroupsResponse.ListedGroup(
                group_id=group.name,
                protocol_type=group.protocol_type,
                group_state=group.state.value,
                group_type=group.type.name.lower(),
            )
            for group in groups
            if (not states or group.state.value.lower() in states)
            and (not types or group.type.name.lower() in types)
        )
        return ListGroupsResponse(error_code=0, groups=listed)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        described = []
        for name in dict.fromkeys(request.groups):
            await asyncio.sleep(0)
            entry = await self._describe_one(call, name)
            if request.include_authorized_operations and not entry.error_code:
                entry.authorized_operations = await group_operations(self._api, call, name)
            described.append(entry)
        return DescribeGroupsResponse(groups=described)

    async def _describe_one(self, call: KafkaCall, name: str) -> Any:
        try:
            group = await self._groups.describe(name, call.context)
        except FAILURES as why:
            entry = _described(GroupDescription(name=name, state=GroupState.DEAD))
            entry.error_code = group_code(call, why)
            entry.group_state = ""
            return entry
        is_classic = group.type is GroupType.CLASSIC  # The other types have APIs of their own.
        if is_classic and group.state is not GroupState.DEAD:
            return _described(group)
        entry = _described(GroupDescription(name=name, state=GroupState.DEAD))
        if call.version >= 6:
            entry.error_code = call.fail(KafkaCode.GROUP_ID_NOT_FOUND)
            problem = "not found" if is_classic else "is not a classic group"
            entry.error_message = f"Group {name} {problem}."
        return entry

    async def _delete(self, call: KafkaCall, request: Any) -> Any:
        results = []
        for name in dict.fromkeys(request.groups_names):
            await asyncio.sleep(0)
            code = KafkaCode.NONE
            try:
                await self._groups.delete(name, call.context)
            except FAILURES as why:
                code = group_code(call, why)
            results.append(
                DeleteGroupsResponse.DeletableGroupResult(group_id=name, error_code=code)
            )
        return DeleteGroupsResponse(results=results)


def _described(group: GroupDescription) -> Any:
    entry = DescribeGroupsResponse.DescribedGroup
    members = [
        entry.DescribedGroupMember(
            member_id=member.member_id,
            group_instance_id=member.instance_id,
            client_id=member.client_id,
            client_host=f"/{member.client_host}",  # Java prints addresses this way.
            member_metadata=member.metadata,
            member_assignment=member.assignment,
        )
        for member in group.members
    ]
    return entry(
        error_code=0,
        group_id=group.name,
        group_state=group.state.value,
        protocol_type=group.protocol_type,
        protocol_data=group.protocol,
        members=members,
    )
