"""Assembles and runs a node. No other package wires services together."""
