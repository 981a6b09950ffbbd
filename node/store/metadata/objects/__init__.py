"""Defines catalog objects, which hold protocol state, consumer groups and listener addresses."""
