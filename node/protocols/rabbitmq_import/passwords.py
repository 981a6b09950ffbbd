"""Translates the password of a RabbitMQ user into the `password_hash` of AlterUser."""

from __future__ import annotations

import secrets
from base64 import b64encode

from node.api.auth.imported_hashes import DIGEST_BYTES, SALT_BYTES, SaltedHash
from node.protocols.rabbitmq_import.definitions import Definition
from node.protocols.rabbitmq_import.report import ImportItem, ImportReport

PASSWORD_ADVICE = "Run `quorumq user password`."


def password_hash_of(item: ImportItem, user: Definition, report: ImportReport) -> str:
    """Returns an empty string if the user has no password, or one that cannot be imported."""
    if encoded := user.get("password_hash", str, ""):
        module = user.get("hashing_algorithm", str, "")
        algorithm = module.lower().removeprefix("rabbit_password_hashing_") or _algorithm(encoded)
        try:
            found = SaltedHash.parse(f"{algorithm}:{encoded}")
        except ValueError as error:
            report.note(item, f"The password is not imported: its hash {error}.", PASSWORD_ADVICE)
            return ""
    else:
        salt = secrets.token_bytes(SALT_BYTES)
        found = SaltedHash.of(user.get("password", str, ""), "sha256", salt)
    if found == SaltedHash.of("", found.algorithm, found.salt):
        return ""
    if item.name == "guest" and found == SaltedHash.of("guest", found.algorithm, found.salt):
        problem = "The default password is not imported, because RabbitMQ limits it to loopback."
        report.note(item, problem, PASSWORD_ADVICE)
        return ""
    return f"{found.algorithm}:{b64encode(found.salt + found.digest).decode()}"


def _algorithm(encoded: str) -> str:
    """Infers the algorithm from the length, because exports before RabbitMQ 3.6.1 omit it."""
    size = len(encoded.rstrip("=")) * 3 // 4 - SALT_BYTES
    return next((name for name, expected in DIGEST_BYTES.items() if expected == size), "sha256")
