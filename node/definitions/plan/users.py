"""Compares and changes users."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from functools import partial

from node.base.rpc.provisioning_methods import COMPARE_PASSWORD
from node.definitions.plan.planner import Change, Kind, put
from node.v1.provisioning_pb2 import ComparePasswordRequest
from quorumq.security import Security
from quorumq.v1.security_pb2 import CreateUserRequest


@dataclass
class User:
    """A setting that is None stays as it is."""

    name: str
    is_disabled: bool | None = None
    password: str | None = field(default=None, repr=False)
    # RabbitMQ's hash cannot be compared with a password, so only a user without one gets it.
    password_hash: str = field(default="", repr=False)
    has_password: bool = False


async def list_users(security: Security) -> list[User]:
    listed = await security.list_users()
    return [User(one.name, one.disabled, has_password=one.has_password) for one in listed]


class UserKind(Kind[User]):
    at_once = 1

    def __init__(self, security: Security) -> None:
        self._security = security

    def key(self, value: User) -> Hashable:
        return value.name

    async def change(self, current: User | None, wanted: User) -> Change | None:
        if current is None:
            request = CreateUserRequest(name=wanted.name)
            return Change("created", partial(self._create, wanted), requests=[request])
        if current.has_password:
            wanted = replace(wanted, password_hash="")
        if wanted.password is not None:
            comparison = ComparePasswordRequest(name=wanted.name, password=wanted.password)
            if (await self._security._call(COMPARE_PASSWORD, comparison)).matches:
                wanted = replace(wanted, password=None)
        if wanted.password_hash:
            return Change("updated", partial(self._import_hash, wanted))
        if wanted.password is None and wanted.is_disabled in (None, current.is_disabled):
            return None
        return put(current, wanted, partial(self._alter, wanted))

    async def _create(self, user: User) -> None:
        """A disabled user gets its password only together with that state."""
        password = None if user.is_disabled else user.password
        await self._security.create_user(user.name, password=password)
        if user.is_disabled:
            await self._alter(user)
        if user.password_hash:
            await self._import_hash(user)

    async def _alter(self, user: User) -> None:
        await self._security.alter_user(
            user.name, password=user.password, disabled=user.is_disabled
        )

    async def _import_hash(self, user: User) -> None:
        await self._security.alter_user(user.name, password_hash=user.password_hash)
