"""Atomic transactions: the coordinators, and the execution of steps on any node."""
