"""Creates, alters and inspects subscriptions and their consumers."""
