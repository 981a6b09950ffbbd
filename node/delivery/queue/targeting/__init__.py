"""Leases records that only some consumers may receive, because of selectors or message groups."""
