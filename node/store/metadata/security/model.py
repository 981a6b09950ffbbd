"""Defines the catalog rows for users, tokens, ACL entries and quotas, and their limits."""

from __future__ import annotations

import unicodedata
from dataclasses import dataclass, field
from enum import IntEnum

USERS_MAX = 10_000
TOKENS_MAX = 50_000
TOKENS_PER_USER_MAX = 100
ACLS_MAX = 50_000
ACLS_PER_PRINCIPAL_MAX = 1_000
QUOTAS_MAX = 20_000
NOTES_LENGTH_MAX = 32_768  # of all notes of a user

# Its ACL entries apply to every principal, and its quota supplies the limits that one does not set.
DEFAULT_PRINCIPAL = "*"
CONSUMER_GROUP_PREFIX = "consumer-group:"  # No topic pattern has a colon.
TRANSACTIONAL_ID_PREFIX = "transactional-id:"
MQTT_TOPIC_PREFIX = "mqtt-topic:"
REDIS_CHANNEL_PREFIX = "redis-channel:"
CHANNEL_PREFIXES = MQTT_TOPIC_PREFIX, REDIS_CHANNEL_PREFIX
PRINCIPAL_LIMITS = (
    "produce_bytes_per_s",
    "consume_bytes_per_s",
    "connections_max",
    "mqtt_sessions_max",
)
NAMESPACE_LIMITS = ("partitions_max", "stored_bytes_max")


def is_user_principal(principal: str) -> bool:
    """Returns whether the principal names a user, as opposed to an OIDC subject or a group."""
    return principal not in ("", DEFAULT_PRINCIPAL) and ":" not in principal


def folded(name: str) -> str:
    """Returns the same text for all spellings that a directory takes for one name (RFC 4518)."""
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())


def is_given_prefix(pattern: str) -> bool:
    """Returns whether an ACL pattern is a topic prefix that applies only to names before escaping.

    `mail.3A*` also matches `mail:out`, which is stored as `mail.3Aout.esc`. `mail.3A**` does not.
    """
    return pattern.endswith("**") and ":" not in pattern


class Action(IntEnum):
    """Classifies requests for authorization. The numbers are those of quorumq.v1.AclAction."""

    PRODUCE = 1
    CONSUME = 2
    DESCRIBE = 3
    ADMIN = 4
    CREATE = 5
    DELETE = 6
    READ = 7
    DESCRIBE_CONFIGS = 8
    IDEMPOTENT_WRITE = 9
    ALTER = 10
    ALTER_CONFIGS = 11
    CLUSTER_ACTION = 12


CONFIG_ACTIONS = (Action.DESCRIBE_CONFIGS, Action.ALTER_CONFIGS)


@dataclass(frozen=True, slots=True, kw_only=True)
class SecurityCounters:
    """Holds the number of the next row. Numbers are never reused."""

    next_row: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class UserNote:
    """Keeps the tags or a permission of a RabbitMQ user as they were given. It grants nothing."""

    key: str
    values: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredUser:
    """A user. Its two SCRAM *verifiers* are salted hashes of its password. Both are empty if it has
    no password or only an imported hash. A Kafka client can set just one of them."""

    number: int
    name: str
    scram_sha256: str = field(repr=False)
    scram_sha512: str = field(repr=False)
    is_disabled: bool
    created_at_ms: int
    # This identifies the request that created the user, so that a retry of it succeeds.
    request_id: str
    # See node/api/auth/imported_hashes.py. The first login replaces it with verifiers.
    imported_hash: str = field(default="", repr=False)
    # The `password_id`, where `scram_sha256` cannot serve as one: for an imported password, even
    # after its first login, and for verifiers that were set singly or with an earlier salt.
    import_id: str = field(default="", repr=False)
    notes: tuple[UserNote, ...] = ()
    # Newest first. They distinguish a client with an outdated password from one that is guessing.
    former_verifiers: tuple[str, ...] = field(default=(), repr=False)

    @property
    def password_id(self) -> str:
        """Returns a value that changes whenever a password is set, and is empty without one."""
        return self.import_id or self.scram_sha256

    @property
    def known_verifiers(self) -> tuple[str, ...]:
        """Returns the present verifiers, followed by the former ones."""
        return tuple(filter(None, (self.scram_sha256, self.scram_sha512, *self.former_verifiers)))


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredToken:
    """Represents an API token. `expires_at_ms` is 0 if it does not expire."""

    number: int
    token_id: str
    user: str
    secret_sha256: bytes = field(repr=False)
    description: str
    created_at_ms: int
    expires_at_ms: int
    # An access key has this in place of `secret_sha256`, so it never matches a bearer token.
    signing_secret: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class AclRule:
    """Allows or denies a principal an action. `topic` is a pattern, or empty for the cluster."""

    principal: str
    action: Action
    topic: str
    subscription: str
    is_deny: bool = False

    @property
    def is_on_groups(self) -> bool:
        return self.topic.startswith(CONSUMER_GROUP_PREFIX)

    @property
    def is_on_transactional_ids(self) -> bool:
        return self.topic.startswith(TRANSACTIONAL_ID_PREFIX)

    @property
    def is_on_channels(self) -> bool:
        """Returns whether it names MQTT topics or Redis channels."""
        return self.topic.startswith(CHANNEL_PREFIXES)

    @property
    def is_on_topics(self) -> bool:
        """Returns whether it applies to topics, which a rule on the whole cluster also does."""
        return not (self.is_on_groups or self.is_on_transactional_ids or self.is_on_channels)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredAcl:
    """Pairs an ACL rule with its row number."""

    number: int
    rule: AclRule


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredQuota:
    """Holds the limits of either a principal or a namespace. A limit of 0 is not set."""

    number: int = 0
    principal: str = ""
    namespace: str = ""
    produce_bytes_per_s: int = 0
    consume_bytes_per_s: int = 0
    connections_max: int = 0
    partitions_max: int = 0
    stored_bytes_max: int = 0
    mqtt_sessions_max: int = 0
