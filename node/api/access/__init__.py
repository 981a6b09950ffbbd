"""Admits calls, and states the rights that each kind of resource requires."""
