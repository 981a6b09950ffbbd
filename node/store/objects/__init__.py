"""Keeps files in a folder or an S3-compatible bucket, for backups and tiered storage."""
