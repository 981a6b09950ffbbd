"""Takes every mutating call of every protocol, and every setting, against a queue with messages.

Each protocol has a module with a `Table`. A `Row` of it makes one call, and says which messages the
call removes. test_removals.py gives each row a `Scene`, which is a queue of its own in a cluster
that all rows share, and finds out afterwards which messages can still be consumed.
"""
