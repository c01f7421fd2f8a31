"""The middleware of the Django guide turns the errors of a lock into responses."""

import subprocess
import sys

import pytest

from support.guides import read_block

REQUESTS = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.test import RequestFactory
from django.urls import path

from aioelect import StoreUnavailable
from aioelect.blocking import FencedLock
from aioelect.fencing import refuse_stale

def busy(request):
    with FencedLock("memory://", "stock"), FencedLock("memory://", "stock", wait=0):
        pass

def stale(request):
    refuse_stale("stock", 1, newest=2)

def outage(request):
    raise StoreUnavailable("the store is down")

def bug(request):
    raise KeyError

views = [busy, stale, outage, bug]
urlpatterns = [path(view.__name__, view) for view in views]
settings.configure(ROOT_URLCONF=__name__, MIDDLEWARE=[f"{__name__}.LockErrors"])
site = get_wsgi_application()
print(*(site.get_response(RequestFactory().post(f"/{view.__name__}")).status_code for view in views))
"""


@pytest.mark.full
def test_middleware_answers_only_the_errors_of_a_lock() -> None:
    program = read_block("django.md", "class LockErrors(") + REQUESTS
    statuses = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert statuses.split() == ["409", "503", "503", "500"]
