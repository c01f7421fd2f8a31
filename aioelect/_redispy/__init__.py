"""What the async and the blocking replacement for redis-py's Lock have in common."""
