"""The state machine of a transaction coordinator, which runs in the internal partitions."""
