"""The gate that every mutating call passes. README.md shows how a call describes its effect."""
