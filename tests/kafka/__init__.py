"""Tests the Kafka protocol on real nodes with real Kafka clients and tools."""
