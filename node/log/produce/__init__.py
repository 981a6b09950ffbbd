"""Routes produced batches to their partition leaders in order, and issues producer identities."""
