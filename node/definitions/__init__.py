"""Makes a cluster match a definitions file: parse, plan, preview, apply."""
