"""``holdfast agent``: one lock client for all processes of a machine (``docs/internals/agent-protocol.md``).

``server`` accepts the processes, ``core`` and ``locks`` handle their requests, and ``idle`` keeps delegated locks for
reuse. ``callers`` and ``stops`` ask the kernel whether a process has ended or is stopped. ``upstream`` connects to the
routers, ``tunnel`` forwards ordinary SDK connections, and ``reload`` executes the agent again without losing a lock.
The processes' side is in ``holdfast.core.agent`` and ``holdfast._transport.agent``.
"""

import holdfast_common  # noqa: F401 - must come first: it selects compiled or plain modules
