"""Deterministic simulation of aioelect, in the style of FoundationDB and TigerBeetle. See README.md."""
