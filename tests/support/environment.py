"""Importing this module clears the variables that would point the tests at a contributor's own servers or settings.

Some libraries and examples read them on import, so pytest loads this module first. A test sets those that it needs.
"""

import os
from fnmatch import fnmatchcase

_PATTERNS = (
    # The package, the examples and the guides read these.
    *("AIOELECT_STORE", "DATABASE_URL", "LOCK_URL", "REDIS_URL", "SUPPLIER_URL", "TELEGRAM_URL", "BOT_TOKEN"),
    *("COUNT", "DELAY", "EVERY", "HOST", "KILLS", "PORT", "RESTART", "SILENCE", "STEP", "TIMEOUT", "TTL"),
    "UPSTREAM_PORT",
    # Drivers, servers and their tools read these.
    *("*_PROXY", "CONSUL_*", "ETCD*", "KUBE*", "MARIADB_*", "MYSQL_*", "PG*"),
    # Frameworks and monitoring libraries read these.
    *("CELERY_*", "DJANGO_*", "FLASK_*", "GUNICORN_*", "UVICORN_*", "UWSGI_*", "WEB_CONCURRENCY"),
    *("ALEMBIC_*", "OTEL_*", "PROMETHEUS_*", "SENTRY_*"),
)

for name in list(os.environ):
    if any(fnmatchcase(name.upper(), pattern) for pattern in _PATTERNS):
        del os.environ[name]

# Without these two, a client would fall back to ~/.kube/config, and on macOS to the system's proxy.
os.environ["KUBECONFIG"] = "/nonexistent/kubeconfig"
os.environ["NO_PROXY"] = "*"
