"""Turns leases and settlements into log entries on the partition leader."""
