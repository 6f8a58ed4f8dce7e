"""Compare Holdfast with other lock services on one machine (``make compare``).

A *peer* is one of the compared services, including Holdfast. `peers` starts their servers, and `clients` has one module
for each client library. `runner` schedules the measurements, `measuring` takes them, and `results` calculates medians
and ratios. `http_cost` separately compares Holdfast's HTTP interface with a bare HTTP server.
"""
