"""Protocol adapters. They translate requests and contain no broker logic."""
