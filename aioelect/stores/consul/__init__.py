"""Locks in Consul's key-value store. Needs the extra `consul`."""

from aioelect.stores.consul.store import ConsulStore

__all__ = ["ConsulStore"]
