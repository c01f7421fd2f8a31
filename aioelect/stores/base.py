"""Helpers for writing a store. For an introduction, see [Writing a store](../guides/writing-a-store.md)."""

from aioelect.stores._per_loop import PerLoop
from aioelect.stores._watchers import Watchers

__all__ = ["PerLoop", "Watchers"]
