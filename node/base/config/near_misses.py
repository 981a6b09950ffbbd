"""Finds environment variables that were probably meant to be settings.

They cause a warning and not an error, because a node shares its environment with other programs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from difflib import SequenceMatcher

from node.base.config.settings import ENVIRONMENT_PREFIX, SETTINGS, variable_of

# Only a standalone node reads these, and they have no flag or key in the file.
_STANDALONE_NAMES = (
    *("default_user", "default_user_file", "default_password", "default_password_file"),
    "definitions",
)
_NAMES = ("config", *_STANDALONE_NAMES, *(setting.name for setting in SETTINGS))
# The libraries and the other commands read these.
_CLIENT_NAMES = (
    *("servers", "server_name", "context", "context_file"),
    *("tls", "ca_file", "client_cert_file", "client_key_file"),
    *("user", "password", "password_file", "token", "token_file"),
    *("key", "key_file", "backup_key_file", "backup_key_command", "backup_allow_clear_text"),
)
_KNOWN_VARIABLES = frozenset(map(variable_of, (*_NAMES, *_CLIENT_NAMES)))
# Kubernetes and Docker's links define these for each service, such as `quorumq-kafka`.
_SERVICE_VARIABLE = re.compile(r"_SERVICE_(HOST|PORT)|_PORT_[0-9]+_(TCP|UDP|SCTP)")
_SERVICE_PORT = re.compile(r"\w+_PORT=(tcp|udp|sctp)://")
_PREFIX_SIMILARITY_MIN = 0.85
_NAME_SIMILARITY_MIN = 0.75


def near_miss_warnings(environment: Mapping[str, str]) -> Iterator[str]:
    """Yields a warning for each such variable. It omits the value, which may be a secret."""
    for variable, value in sorted(environment.items()):
        meant = closest_setting(variable, value)
        if value and meant and variable not in _KNOWN_VARIABLES:
            yield f"{variable} is not a setting and is ignored; did you mean {variable_of(meant)}?"


def closest_setting(variable: str, value: str) -> str | None:
    """Returns the name of the setting or the client's option that a variable is meant to be."""
    if variable in _KNOWN_VARIABLES:
        return variable.removeprefix(ENVIRONMENT_PREFIX).lower()
    if is_of_service(variable, value):
        return None
    prefix, _, name = re.sub(r"[\W_]+", "_", variable.strip().lower()).partition("_")
    if _similarity(f"{prefix}_", ENVIRONMENT_PREFIX.lower()) < _PREFIX_SIMILARITY_MIN:
        return None
    candidates = [known for known in _NAMES if _resembles(name, known)]
    return max(candidates, key=lambda known: _similarity(name, known), default=None)


def is_of_service(variable: str, value: str) -> bool:
    """Returns whether Kubernetes or Docker has set the variable, to name another service."""
    return bool(_SERVICE_VARIABLE.search(variable) or _SERVICE_PORT.match(f"{variable}={value}"))


def _resembles(name: str, known: str) -> bool:
    """Accepts a typing error, the same first word, and added, omitted or reordered words."""
    words = name.split("_")
    known_words = known.split("_")
    return (
        words[0].startswith(known_words[0])
        or set(words) >= set(known_words)
        or (len(words) > 1 and set(words) <= set(known_words))
        or _similarity(name, known) >= _NAME_SIMILARITY_MIN
    )


def _similarity(one: str, other: str) -> float:
    return SequenceMatcher(None, one, other).ratio()
