"""Test infrastructure: real servers, a fault-injecting proxy, child processes, and helpers that poll a condition."""
