"""A search over the schedules of threads, pool jobs, tasks and greenlets that share a client or a lock object.

It uses only the SDK's public API, so it also runs against a release on ``PYTHONPATH``.

- ``plan`` draws a program from a seed, and ``kinds`` creates its lock objects.
- ``threads`` and ``tasks`` make its calls, while ``program`` injects its events.
- ``checks`` records what happens, and decides what is a fault.
- ``places`` reports where a thread is in the SDK, and ``hold_ups`` disturbs it there.
- A *stage* provides the clients and the clock: ``simulated`` with the ``baton``, or ``real`` with the ``servers``.
- ``search`` runs seeds on a stage, and ``__main__`` is its command.
"""
