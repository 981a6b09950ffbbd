"""Defines the catalog of exchanges and bindings."""
