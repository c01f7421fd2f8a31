"""The store on etcd."""

from aioelect.stores.etcd.store import EtcdStore

__all__ = ["EtcdStore"]
