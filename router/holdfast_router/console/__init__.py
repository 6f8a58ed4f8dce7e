"""The web console, which every router serves under ``/console``.

The scripts in ``static`` get most of their data from ``/console/admin``. That endpoint is the same as ``/v1/admin``,
but it authenticates with a cookie instead of an API key. :mod:`.service` provides the rest: recent tenant activity, the
locks with the most waiters, recent traces, and the cluster status.
"""
