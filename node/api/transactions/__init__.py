"""Defines the transactional calls of native clients and protocol adapters."""
