"""Groups of instances that share work."""
