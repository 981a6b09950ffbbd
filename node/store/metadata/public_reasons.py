"""Names the refusals of the catalog as the public API does."""

from cluster.controller import commands as c

# The catalog's refusal reasons that have a different name in the public API.
_PUBLIC_REASONS: dict[str, str] = {
    c.CatalogReason.GROUP_NOT_FOUND: "TOPIC_NOT_FOUND",  # A topic has all its groups or none.
    c.CatalogReason.NOT_FOUNDED: "NO_LEADER",  # The first entry is not written yet.
    c.CatalogReason.MEMBER_GONE: "OPERATION_CONFLICT",
    c.CatalogReason.MEMBER_NEEDED: "OPERATION_CONFLICT",
    c.CatalogReason.MACHINE_VERSION: "OPERATION_CONFLICT",
    c.CatalogReason.STALE: "OPERATION_CONFLICT",  # after retries until the deadline
}


def public_reason(reason: str) -> str:
    return _PUBLIC_REASONS.get(reason, str(reason))
