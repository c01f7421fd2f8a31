"""Locks on Kubernetes Leases. Needs the extra `kubernetes`."""

from aioelect.stores.kubernetes.store import KubernetesStore

__all__ = ["KubernetesStore"]
