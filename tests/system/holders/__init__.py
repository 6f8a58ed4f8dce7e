"""The contract of a lock holder: each scenario is written once and run over every way to hold a lock.

| module | content |
|---|---|
| ``ways`` | the ways to hold a lock, each a command that starts one of ``programs`` |
| ``scenarios`` | what happens to a holder |
| ``matrix`` | which combinations run, and why the others cannot apply |
| ``checks`` | the rules by which the holders' reports are judged |
| ``stage``, ``holder`` | the processes and connections of a scenario |
| ``real_proxies`` | a stage with TLS, network namespaces, HAProxy and nginx |

Run one combination with ``pytest tests/system/holders -k 'steal-threads_agent]'``. A failure shows the timeline of its
case.
"""
