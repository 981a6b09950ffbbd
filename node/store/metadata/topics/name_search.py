"""Searches topics, queues and exchanges by the names under which the tools show them."""

from __future__ import annotations

from node.base.rpc.readable_names import readable

# The tools leave the default namespace out. AMQP clients know it as the virtual host `/`.
_DEFAULT_PREFIXES = ("default/", "//")


def qualified_name(namespace: str, name: str) -> str:
    """Returns a given name as the tools show it: after its namespace, unless that is `default`."""
    return name if namespace in ("", "default") else f"{readable(namespace)}/{name}"


class NameSearch:
    """Looks for a text, in any case, in names such as `/prod/mail:out`. An empty text matches all.

    The text may also contain escaped names, as JSON and metrics show them, or begin with the
    default namespace.
    """

    def __init__(self, text: str) -> None:
        self._is_empty = not text
        self._texts = {text.lower(), readable(text).lower()}
        self._starts_in_default = tuple(
            one.removeprefix(prefix)
            for one in self._texts
            for prefix in _DEFAULT_PREFIXES
            if one.startswith(prefix)
        )

    def matches(self, namespace: str, name: str) -> bool:
        """Takes a stored namespace, or none, and the name that a client gave."""
        if self._is_empty:
            return True
        shown = qualified_name(namespace, name).lower()
        if namespace == "default" and shown.startswith(self._starts_in_default):
            return True
        return any(text in shown for text in self._texts)

    def matches_stored(self, stored: str) -> bool:
        """Takes the stored name of a subscription, or that of a topic with its namespace."""
        if self._is_empty:
            return True
        namespace, _, name = stored.rpartition("/")
        return self.matches(namespace, readable(name))
