"""Changes policies, and estimates beforehand what a change would delete."""
