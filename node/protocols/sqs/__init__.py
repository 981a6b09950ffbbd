"""Translates the Amazon SQS API into calls on the broker API. See docs/protocols/sqs.md."""
