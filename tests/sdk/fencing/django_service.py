"""A Django service behind both middlewares, for real servers. Its working directory holds its data."""

from __future__ import annotations

import time
from pathlib import Path

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from holdfast.fencing import files
from holdfast.fencing.web import FencedASGI, FencedWSGI


def document(request: HttpRequest) -> HttpResponse:
    if "fail" in request.GET:
        raise KeyError
    if "slow" in request.GET:
        Path("entered").touch()
        while not Path("continue").exists():
            time.sleep(0.01)
    if request.method == "PUT":
        Path("document").write_bytes(request.body)
    return HttpResponse(b"x" * int(request.GET.get("size", 0)) or Path("document").read_bytes())


urlpatterns = [path("document", document)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
wsgi = FencedWSGI(get_wsgi_application(), files.guards_in("fences"), lambda environ: "document")
asgi = FencedASGI(get_asgi_application(), files.guards_in("fences"), lambda scope: "document")
