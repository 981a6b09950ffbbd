"""Requests enter here. Each subpackage adapts one wire protocol to `node.api`."""
