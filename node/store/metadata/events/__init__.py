"""Stores the event log in the catalog, where it outlives the resources that it concerns."""
