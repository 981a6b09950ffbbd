"""Creates the administrator that the variables of a standalone node name."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field

from node.api.auth.imported_hashes import SALT_BYTES, SaltedHash
from node.api.auth.messages import PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN, check_user_name
from node.base.config.standalone import DEFAULT_PASSWORD, DEFAULT_USER
from node.base.rpc.errors import RequestRefused
from node.definitions.plan.users import User, UserKind, list_users
from quorumq import methods
from quorumq.secret_files import read_secret
from quorumq.security import Security
from quorumq.v1.security_pb2 import ACL_ACTION_ADMIN, AclEntry, GrantAccessRequest

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DefaultUser:
    """Its methods raise QuorumqError."""

    name: str
    password: str = field(repr=False)

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> DefaultUser:
        """Raises ValueError, which never quotes the password."""
        name = _value(environment, DEFAULT_USER)
        password = _value(environment, DEFAULT_PASSWORD)
        try:
            check_user_name(name)
        except RequestRefused as refused:
            raise ValueError(f"{DEFAULT_USER}: {refused.error.message}") from None
        try:
            size = len(password.encode())
        except UnicodeError:
            raise ValueError(f"{DEFAULT_PASSWORD} is not UTF-8 text") from None
        if "\n" in password or not 1 <= size <= PASSWORD_BYTES_MAX:
            limits = f"1 to {PASSWORD_BYTES_MAX} bytes"
            raise ValueError(f"{DEFAULT_PASSWORD} must be one line of {limits}")
        return cls(name, password)

    async def create(self, security: Security) -> None:
        """It can be repeated after an interruption."""
        if await self._stored(security) is None:
            await security.create_user(self.name)
        await self._set_password(security)
        right = AclEntry(principal=self.name, action=ACL_ACTION_ADMIN, cluster=True)
        await security._call(methods.GRANT_ACCESS, GrantAccessRequest(entries=[right]))
        logger.info("created the administrator %s", self.name)

    async def _set_password(self, security: Security) -> None:
        if len(self.password.encode()) >= PASSWORD_BYTES_MIN:
            await security.alter_user(self.name, password=self.password)
            return
        # RabbitMQ's image accepts `guest`. AlterUser takes so short a password only as a hash.
        hashed = SaltedHash.of(self.password, "sha256", secrets.token_bytes(SALT_BYTES))
        await security.alter_user(self.name, password_hash=hashed.text())
        text = "%s has fewer than %d bytes, so it is easy to guess; use it only for tests"
        logger.warning(text, DEFAULT_PASSWORD, PASSWORD_BYTES_MIN)

    async def warn_if_different(self, security: Security) -> None:
        stored = await self._stored(security)
        if stored is None:
            text = "%s applies only to a new volume, so the user %s is not created"
            logger.warning(text, DEFAULT_USER, self.name)
        elif await UserKind(security).change(stored, User(self.name, password=self.password)):
            text = (
                "%s applies only to a new volume, so %s keeps its password;"
                " `quorumq user password` changes it"
            )
            logger.warning(text, DEFAULT_PASSWORD, self.name)

    async def _stored(self, security: Security) -> User | None:
        return next((user for user in await list_users(security) if user.name == self.name), None)


def _value(environment: Mapping[str, str], variable: str) -> str:
    """Returns the variable's value, or the content of the file that VARIABLE_FILE names."""
    file_variable = f"{variable}_FILE"
    value = environment.get(variable, "")
    path = environment.get(file_variable, "")
    if value and path:
        raise ValueError(f"set either {variable} or {file_variable}")
    if not value and not path:
        raise ValueError(f"the default user also needs {variable} or {file_variable}")
    return read_secret(file_variable, path) if path else value.rstrip("\r\n")
