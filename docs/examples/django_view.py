"""A Django project in one file, whose view makes a fenced PostgreSQL write under ATOMIC_REQUESTS."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

import holdfast.sync
from holdfast.fencing import postgresql

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "ATOMIC_REQUESTS": True}
settings.configure(DATABASES={"default": DATABASE}, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
application = get_wsgi_application()

client = holdfast.sync.connect(lazy=True)  # This also works with gunicorn --preload.
account_lock = client.lock(lambda account_id: f"accounts/{account_id}", wait=5, max_duration=60)


class Account(models.Model):
    balance = models.BigIntegerField(default=0)

    class Meta:
        app_label = "bank"


@account_lock
def add_to_balance(account_id: int, amount: int) -> int:
    # The lock is released before the request commits. The fence makes the next holder wait for that commit,
    # so it must come before the read.
    postgresql.fence(connection, f"accounts/{account_id}", account_lock.token)
    account = get_object_or_404(Account, id=account_id)
    account.balance += amount
    account.save()
    return account.balance


@require_POST
def deposit(request: HttpRequest, account_id: int, amount: int) -> JsonResponse:
    try:
        return JsonResponse({"balance": add_to_balance(account_id, amount)})
    except holdfast.HoldfastError as error:
        transaction.set_rollback(True)  # Django would commit, because the view returns normally.
        return JsonResponse({"error": type(error).__name__}, status=503, headers={"Retry-After": "1"})


urlpatterns = [path("accounts/<int:account_id>/deposit/<int:amount>", deposit)]

if __name__ == "__main__":  # A larger project does this in a migration.
    with connection.schema_editor() as editor:
        postgresql.create(editor.connection)
        editor.create_model(Account)
    Account.objects.create(id=7)
