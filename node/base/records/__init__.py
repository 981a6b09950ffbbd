"""Validates, splits and decompresses record batches without rebuilding their records."""
