"""The etcd store."""

from aioelect.stores.etcd.store import EtcdStore

__all__ = ["EtcdStore"]
