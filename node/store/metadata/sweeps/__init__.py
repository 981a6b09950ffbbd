"""Records in the catalog which parked shared topics have yet to be woken, and why."""
