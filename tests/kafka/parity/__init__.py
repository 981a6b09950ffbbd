"""Sends the same requests to Apache Kafka and to quorumq, and compares the responses."""
