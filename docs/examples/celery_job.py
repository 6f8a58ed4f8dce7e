"""A Celery job that starts once per period, however many workers and schedulers run."""

import os
from datetime import UTC, datetime

from celery import Celery

import holdfast.sync

PERIOD_S = float(os.environ.get("REPORT_PERIOD_S", "60"))

app = Celery(broker=os.environ["CELERY_BROKER_URL"])
# Several calls per period are harmless, and make up for a call that is late or lost.
app.conf.beat_schedule = {"report": {"task": "send_report", "schedule": PERIOD_S / 4}}

client = holdfast.sync.connect(lazy=True)  # Each forked worker process opens its own connection.
# Workers skip the job while it runs elsewhere. max_duration keeps a hung run from blocking all later ones.
report = client.once("report", every=PERIOD_S, timezone="UTC", max_duration=600)


@app.task(name="send_report")
@report
def send_report() -> None:
    print(f"sending the report for {datetime.fromtimestamp(report.window, UTC).isoformat()}")
