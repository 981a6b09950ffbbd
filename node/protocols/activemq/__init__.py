"""Serves the clients of ActiveMQ Classic: STOMP and OpenWire on one destination model."""
