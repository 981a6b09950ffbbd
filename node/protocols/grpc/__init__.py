"""Serves the broker API over gRPC."""
