"""Locks in ZooKeeper. Needs the extra `zookeeper`."""

from aioelect.stores.zookeeper.store import ZooKeeperStore

__all__ = ["ZooKeeperStore"]
