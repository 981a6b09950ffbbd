"""Maps virtual hosts to namespaces and back."""

from __future__ import annotations

from node.api.context import DEFAULT_NAMESPACE
from node.api.names import escape, unescape


def namespace_of(vhost: str) -> str:
    """Escapes a name such as `/prod`. Raises RequestRefused BAD_NAME for the empty name."""
    return DEFAULT_NAMESPACE if vhost == "/" else escape(vhost)


def vhost_of(namespace: str) -> str:
    return "/" if namespace == DEFAULT_NAMESPACE else unescape(namespace) or namespace
