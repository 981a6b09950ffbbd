"""Shows and sets the SCRAM verifiers of users one mechanism at a time, as Kafka's tools do."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping

from node.api.auth import messages, scram
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.store.metadata.security.commands import SetVerifiers
from node.store.metadata.security.model import StoredUser

ITERATIONS_MIN = 4_096
SALT_BYTES_MAX = 256


def scram_iterations(user: StoredUser | None) -> dict[str, int]:
    """Returns the iterations of each mechanism for which the user has a verifier."""
    stored = {scram.SHA_256: user.scram_sha256, scram.SHA_512: user.scram_sha512} if user else {}
    return {mechanism: scram.iterations_of(one) for mechanism, one in stored.items() if one}


def verifier_change(
    name: str, user: StoredUser | None, credentials: Mapping[str, scram.SaltedPassword | None]
) -> SetVerifiers:
    """Returns the command for credentials by mechanism, where None deletes one. Raises
    RequestRefused."""
    messages.check_user_name(name)
    verifiers = {}
    for mechanism, password in credentials.items():
        if password is not None:
            _check(password, mechanism)
            verifiers[mechanism] = scram.verifier_of(password, mechanism)
        elif mechanism not in scram_iterations(user):
            raise RequestRefused("USER_NOT_FOUND", f"{name} has no {mechanism} credential")
    return SetVerifiers(
        name=name,
        sets_sha256=scram.SHA_256 in credentials,
        scram_sha256=verifiers.get(scram.SHA_256, ""),
        sets_sha512=scram.SHA_512 in credentials,
        scram_sha512=verifiers.get(scram.SHA_512, ""),
        request_id=secrets.token_hex(8),
    )


def _check(password: scram.SaltedPassword, mechanism: str) -> None:
    check_within("iterations", password.iterations, ITERATIONS_MIN, scram.ITERATIONS)
    if not 1 <= len(password.salt) <= SALT_BYTES_MAX:
        raise bad_request("salt", f"must have 1 to {SALT_BYTES_MAX} bytes")
    if len(password.value) != (size := hashlib.new(scram.DIGESTS[mechanism]).digest_size):
        raise bad_request("salted_password", f"must have {size} bytes")
