"""Prometheus metrics. By default, they are registered in prometheus-client's default registry."""

from aioelect.metrics._default import disable_default_metrics
from aioelect.metrics._listener import Metrics
from aioelect.metrics._multiprocess import MultiProcessCollector

__all__ = ["Metrics", "MultiProcessCollector", "disable_default_metrics"]
