"""Manages the partition replicas on this node: applied state, command codec and maintenance."""
