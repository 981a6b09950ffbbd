"""The building blocks of background work: timers, retries, batching and the duties of a leader."""
