"""Defines the calls that manage exchanges and bindings, and publish through them."""
