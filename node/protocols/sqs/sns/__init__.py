"""Translates the Amazon SNS API into calls on exchanges and bindings. It shares the SQS port."""
