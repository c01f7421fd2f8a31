"""Deterministic simulation of aioelect, in the style of FoundationDB and TigerBeetle. README.md is the guide."""
