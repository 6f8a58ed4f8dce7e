"""Compare Holdfast with other lock services on one machine (``make compare``).

A *peer* is one of the compared services, including Holdfast. `peers` starts their servers, and `clients` has one module
for each client library. `runner` schedules the measurements, `measuring` takes them, and `results` calculates medians
and ratios. `lean/` is a load generator in Go, which speaks the protocols of several peers at little cost.
"""
