"""The limits of the service. Sizes are in bytes and times in milliseconds, unless the name says otherwise."""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 1

SLOTS: Final = 4096

NAME_BYTES_MAX: Final = 512
METADATA_BYTES_MAX: Final = 1024
REASON_BYTES_MAX: Final = 256

LOCK_ID_CHARACTERS_MAX: Final = 1024
"""The longest string that is parsed as a LockID. Real LockIDs have at most about 750 characters."""

INCARNATION_BYTES: Final = 8
"""The size of a sealed session's incarnation, which follows the session id and tells sessions with the same id
apart."""
SESSION_ID_BYTES: Final = 16
REQUEST_ID_MS: Final = 600_000
"""How long a group remembers an acquire's request id after the hold has ended, or after the acquire has stolen a
lock."""
REQUEST_IDS_MAX: Final = 4096
"""The most request ids that a group remembers per tenant. Steals, other acquires and changes are counted
separately."""
REQUEST_ID_BYTES: Final = 16

TTL_MS_MIN: Final = 100
TTL_MS_MAX: Final = 24 * 3600 * 1000
WAIT_MS_MAX: Final = 24 * 3600 * 1000
LOCK_DELAY_MS_MAX: Final = 60_000
CACHE_TTL_MS_MAX: Final = 1000
"""The longest lifetime of a cached "not held". It bounds how long an unresponsive cache can delay an acquire."""

DELEGATED_TTL_MS_MAX: Final = 60_000
"""The longest TTL of a delegated hold. The lock can stay unavailable for this long if its agent dies."""
DELEGATED_TOKENS_MAX: Final = 4096
"""The most tokens in the range of one delegated hold."""
DELEGATED_HOLDS_MAX: Final = 10_000
"""The most delegated holds per tenant in one group. Further holds are granted as ordinary ones."""
RECALLS_LISTED_MAX: Final = 64
"""The most recalled holds that the response to a KEEPALIVE without a lease lists."""
SETTLE_MS_MAX: Final = 2_000
"""How long other callers wait for an agent to respond when its delegated lock is recalled.

After that, the service assumes that it cannot know who is using the lock.
"""

MARK_TTL_MS_MAX: Final = 400 * 24 * 3600 * 1000
"""The longest TTL of a mark that expires. It allows for a window of one year."""
SCHEDULE_CHARACTERS_MAX: Final = 256
"""The longest cron expression of a job."""
KEY_TTL_MS_MAX: Final = 400 * 24 * 3600 * 1000
"""The longest TTL of a Redis client's key that expires."""
SORTED_SET_BYTES_MAX: Final = 16 << 10
"""The largest sorted set of a Redis client (level 6 and later). It fits 100 members of 150 bytes."""
SORTED_SET_BYTES_PER_METADATA_BYTE: Final = 64
"""The factor by which a sorted set may exceed the tenant's quota ``metadata_bytes``."""
KEY_VALUE_SHOWN_MAX: Final = 200
"""The longest value of a Redis client's key that the response to a failed write includes."""
CLAIM_NAMES_MAX: Final = 256
CLAIM_BYTES_MAX: Final = 16_384
"""The largest total size of the lock names in one claim, including the newlines between them."""
CLAIM_NAMES_PER_BATCH_MAX: Final = 4096
"""The most lock names that the claims of one batch may examine. Further claims must be retried."""
POOLS_MAX: Final = 1024
"""The most distinct prefixes and name sets that a tenant's claims may wait for in one group."""
PAUSED_WAITERS_MAX = 256  # These four are not Final, so that tests can lower them in a compiled build too.
"""The number of waiters in a group from which a paused tenant cannot add another."""
PAUSED_CLAIMS_MAX = 4096
"""The number of taken offers in a group from which a paused tenant cannot claim another."""
PAUSED_CLIENTS_MAX = 4096
"""The number of clients in a group from which a paused tenant cannot register another, except those of routers."""
PAUSED_CLIENTS_RESERVE = 1024
"""The further clients that a paused tenant can register with a batch that renews, releases or claims."""
DEPTH_MAX: Final = 32
"""The most ancestor folders that the name of a tree lock or of an offered lock may have."""
WAITERS_SHOWN_MAX: Final = 256
"""The most waiters of one lock that a read returns."""

HISTORY_MAX: Final = 512
"""The most ended holds that a group remembers per tenant in each of four classes.

The classes are: lost, released within a second, released within a minute, and released later. Separate classes keep
busy locks from evicting the history of rare, long or lost holds.
"""
HISTORY_BYTES_MAX = 4 << 20  # Not Final, because mypyc would inline it and tests could not lower it.
"""The memory for the ended holds of all tenants in a group (level 6 and later). It fits about 10,000 typical ones."""
CONTENTION_BYTES_MAX = 2 << 20  # Not Final, for the same reason.
"""The memory for the waits and failed tries of all tenants in a group."""
POLLS_PER_REPORT_MAX: Final = 1_000_000
"""The most polls that one POLLED counts."""
CONTENTION_MS: Final = 60_000
"""The time for which a replica remembers a tenant's waits and failed tries, from the end of their step."""
CONTENTION_STEP_MS: Final = 5000
"""The period in which a replica sums the waits and failed tries of each lock."""
CONTENTION_NAMES_MAX: Final = 256
"""The number of a tenant's locks in one step, beyond which a replica forgets the less contended half."""
CONTENDED_SHOWN_MAX: Final = 100
CALLER_CHARS_MAX: Final = 128
PROCESSES_PER_CLIENT_MAX: Final = 1024
"""The most process descriptions that a group remembers by number for a client that acts for many processes."""

PERMITS_MAX: Final = 1_000_000
REENTRANCY_MAX: Final = 1_000_000

WAITERS_PER_LOCK_MAX: Final = 10_000
HOLDERS_PER_LOCK_MAX: Final = 10_000
LOCKS_PER_SESSION_MAX: Final = 100_000
LEASES_PER_CLIENT_MAX: Final = 1_000_000
ANSWERS_PER_CLIENT_MAX: Final = 4096
"""The most operations of one client that may be pending or have a remembered response.

At this limit, the client must wait until its acknowledgement watermark has advanced.
"""

CLIENT_IDLE_MS: Final = 600_000
"""How long a group keeps a client registered after the client's last lease has ended."""
ENDED_REASON_MS: Final = 60_000
"""The time for which a group remembers why a lease ended."""

OPERATIONS_PER_BATCH_MAX: Final = 2048
BATCH_BYTES_MAX: Final = 1 << 20
"""The largest batch that a router accepts from an SDK in one message."""
BATCHES_PER_GROUP_REQUEST_MAX: Final = 1024
OPERATIONS_PER_GROUP_REQUEST_MAX: Final = 16_384
"""The most operations in one group request. A response takes at most about 300 bytes, so all fit in one message."""
GROUP_REQUEST_BYTES_MAX: Final = (1 << 20) + (1 << 16)
"""The largest group request that a router sends to a node.

It fits one full batch with the tenant and slot data that the router adds, or many small batches.
"""
ENTRY_BYTES_MAX: Final = 4 << 20
"""The largest Raft log entry. An entry contains the group requests that a leader proposes together."""
MESSAGE_BYTES_MAX: Final = 16 << 20
"""The largest message body on any stream. A header that announces more closes the connection."""
HELLO_BYTES_MAX: Final = 4096
"""The largest message body that a server accepts before it has accepted the client's HELLO."""
HELLOS_WAITING_MAX: Final = 4096
"""The most clients that a router keeps waiting until it has loaded the cluster's state."""
CLOSING_S: Final = 5.0
"""The time that a closing connection waits for its peer to read the remaining data."""

READ_ROWS_PER_GROUP_REQUEST_MAX: Final = 20_000
"""The most rows and slots that the reads of one group request may scan. Further reads get ``AGAIN`` or a short page."""
READ_BYTES_PER_GROUP_REQUEST_MAX: Final = 4 << 20
"""The most bytes that the reads of one group request may return.

The read that reaches the limit still completes, with at most 6 MiB.
"""
HOLDERS_SHOWN_MAX: Final = 256
"""The most holders of one lock that a read returns. The total count is always included."""

KEEPALIVE_IDLE_S: Final = 20
KEEPALIVE_INTERVAL_S: Final = 5
KEEPALIVE_PROBES: Final = 3
"""The number of lost TCP keepalive probes after which an accepted connection is closed. The two constants above give
the idle time before the first probe and the time between probes."""
UNACKNOWLEDGED_MS_MAX: Final = 30_000
"""The time for which an accepted connection may have unacknowledged data before the kernel closes it."""

LINK_CHECK_S: Final = 1.0
"""The interval at which each end of a link between servers sends PING and checks whether it has received anything."""
LINK_SILENT_CHECKS: Final = 3
"""The number of consecutive checks without incoming data after which a link is closed. Three to four seconds of silence
is longer than an election or a slow disk sync."""
LINK_DIAL_S: Final = 2.0
"""The time limit for connecting to a server and receiving its WELCOME."""
LINK_DIAL_S_MAX: Final = 8.0
"""The value up to which that limit doubles after each timeout. A higher one would delay the use of a repaired link."""
LINK_RETRY_S_MIN: Final = 0.05
LINK_RETRY_S_MAX: Final = 1.0
"""The longest pause between connection attempts. The pause doubles each time and is reset by a WELCOME."""
LOG_THROTTLE_S: Final = 60.0
"""The shortest interval between log messages about the same link failure or the same rejected address."""
ELECTION_TIMEOUT_S: Final = 0.7
"""The default time without a message from a group's leader after which its followers may elect another."""
ELECTION_TIMEOUT_S_ABOVE: Final = 0.3
"""Three heartbeat intervals, which the election timeout must exceed."""
ELECTION_TIMEOUT_S_MAX: Final = 10.0
META_SILENCE_S: Final = 10.0
"""The default time without contact with the meta group after which a router rejects new work."""

PROCESSES_MAX: Final = 64
"""The most nodes or routers that one service runs."""
CONNECTIONS_MAX: Final = 16_384
CONNECTIONS_PER_ADDRESS_MAX: Final = 4_096
"""The most connections that a listener keeps from one address, or from one /64 network for IPv6. A router counts only
those that have not authenticated yet."""
HANDSHAKES_MAX: Final = 1_024
HANDSHAKES_PER_ADDRESS_MAX: Final = 256
"""The most concurrent TLS handshakes from one address. They are the costliest unauthenticated work."""
FAILED_LOGINS_BURST: Final = 30
FAILED_LOGINS_EVERY_S: Final = 2.0
"""The time after which one failed login is forgiven. An address may fail ``FAILED_LOGINS_BURST`` times in a row."""
ADDRESSES_KNOWN_MAX: Final = 65_536
"""The most addresses whose failed logins are remembered."""
UNSENT_BYTES_MAX: Final = 16 << 20
"""The most data buffered for an SDK that is not reading. Beyond that, the SDK is disconnected.

The limit leaves room for two responses of the largest size.
"""
STALLED_S: Final = 20.0
"""The time after which a client that reads none of its buffered data is disconnected."""
UNFINISHED_S: Final = 30.0
"""The time that a client gets to finish a message that it has started. The partial message occupies memory."""
TLS_HANDSHAKE_S: Final = 5.0
"""The time limit for the TLS handshake of an accepted connection."""
TLS_LOOK_S: Final = 2.0
"""The interval at which a server checks whether its certificate files have changed."""

LIST_PAGE_MAX: Final = 1000

WATCHES_PER_TENANT_MAX: Final = 10_000
"""The most watches of one tenant at one router, including watches of the same name."""
WATCHED_NAMES_MAX: Final = 1_000_000
"""The most lock names that one client's prefix watches may track. A name counts once for each watch that tracks it.

A router counts as one client for each tenant.
"""
WATCHES_PER_GROUP_MAX: Final = 100_000
"""The most distinct names and prefixes that all routers together may watch at a group's leader."""
WATCHED_CHANGES_MAX: Final = 100_000
"""The most changed names that a leader buffers for watchers. Beyond that, the watchers must read everything again."""
HOLDS_PAGE_MAX: Final = 10_000

FREED_PER_ENTRY_MAX = 1000  # Not Final, because mypyc would inline it and tests could not lower it.
"""The most holds of expired leases that one Raft log entry frees. The rest wait for the next entry."""
STEPS_PER_ENTRY_MAX = 1000  # Not Final, for the same reason.
"""The most steps that applying one Raft log entry may spend on deadlines, queued grants, refusals, recalls and removals
(level 5)."""

MOVE_SLOTS_MAX: Final = 32
"""The most slots in one move between groups."""
MOVE_PAUSE_MS_DEFAULT: Final = 250
MOVE_PAUSE_MS_MAX: Final = 4000
"""The longest time for which a move may postpone acquires."""
MOVE_BYTES_MAX: Final = 1 << 20
"""The largest encoded state of the slots in one move. It always fits in a group request."""
MOVE_ROWS_MAX: Final = 4000
"""The most rows in one move, unless a single slot has more. A row is a mark, a key, or another name in use."""
MOVE_SLOT_ROWS_MAX: Final = 10_000
"""The most rows that leave one slot in a move. This keeps its export and its import well below an election timeout."""
MOVE_SLOT_BYTES_MAX: Final = 768 << 10
"""The same in encoded marks and keys, from level 11 on. The rest of a move is for counters, request ids and entries."""
MOVE_SCANNED_ROWS_MAX: Final = 100_000
"""The most rows with which a slot can move from level 11 on. Those that exceed the limits above stay as stragglers."""
MOVE_REQUEST_IDS_PER_ROW: Final = 4
"""The number of request ids that count as one row."""

TOKEN_MAX: Final = (1 << 53) - 1
"""The largest token. It fits in a JSON number and in an SQL BIGINT."""

DEADLINE_MS_MAX: Final = 60_000
"""The longest time that a router keeps a request in flight.

A wait for a lock can last longer, because a queued acquire is a ticket and not a request in flight.
"""

TENANTS_MAX: Final = 10_000
KEYS_MAX: Final = 30_000
"""The most keys of all tenants together, chosen so that the meta record fits in one message. One key is reserved for
every possible tenant, so that other tenants' extra keys cannot prevent a tenant's creation."""
KEYS_PER_TENANT_MAX: Final = 100
API_KEY_LIFETIME_MS_MIN: Final = 1000
API_KEY_LIFETIME_MS_MAX: Final = 3660 * 24 * 3600 * 1000
"""The longest lifetime of an API key that expires, and the longest overlap of a rotation."""
TENANT_ID_CHARS_MAX: Final = 63
DISPLAY_BYTES_MAX: Final = 128
PLAN_BYTES_MAX: Final = 64
KEY_NAME_BYTES_MAX: Final = 64
KEY_PREFIX_BYTES_MAX: Final = 128
WEIGHT_MAX: Final = 1_000
QUOTA_MAX: Final = 1_000_000_000
CHANGE_BYTES_MAX: Final = 8192
"""The largest encoded change to tenants and keys, including the strings of a note."""
CHANGES_REMEMBERED_MAX: Final = 4096
"""The number of recent changes per tenant for which a retry gets the original result. Level 1 counts all tenants
together."""
CHANGES_REMEMBERED_ALL_MAX: Final = 32_768
"""The most changes remembered across all tenants. Beyond that, the tenant with the most changes loses its oldest
one."""
AUDIT_TAIL_MAX: Final = 4096
"""The most audit records per acting tenant that can be queried. Level 1 counts all tenants together. The file
``audit.jsonl`` on each meta node has every record that the node applied, while its disk has room."""
AUDIT_ALL_MAX: Final = 32_768
"""The most audit records kept across all tenants. Beyond that, the tenant with the most records loses its oldest
one."""
AUDIT_FREE_DIVISOR: Final = 16
AUDIT_FREE_BYTES_MAX: Final = 768 << 20
"""The audit files leave a sixteenth of the disk free, but at most this much, beside what a recorder leaves free."""
AUDIT_SHARE_BYTES: Final = 128 << 20
"""The size up to which the audit files do not give way to the history, but only to the journal."""
AUDIT_BYTES_MIN: Final = 512 << 10
"""The size up to which the audit files are never trimmed, because that would not save the node."""
AUDIT_PAGE_MAX: Final = 500
AUDIT_SCANNED_MAX: Final = 1024
"""The most audit records scanned for one page, so that a filter with few matches does not block the meta group."""
AUDIT_FILTER_CHARS_MAX: Final = 1024
"""The longest string in an audit filter. The longest value that it could match is a lock name."""

BUSY_RETRY_MS: Final = 1000
"""The retry delay to suggest when a resource is full and the server cannot tell when it will be free."""

TRACES_PER_SECOND: Final = 10
"""The default limit on traced calls per second, for one client and for one tenant in a router or an agent."""
SLOW_MS: Final = 100
"""The time from which an acquire leaves a trace without being sampled."""
TRACE_BURST_S: Final = 10.0
"""The size of a burst of traces, in seconds' worth of the trace rate."""

CPU_WINDOW_S: Final = 300
"""The time over which a node averages the CPU use that it reports."""

GROUP_POOLS_MAX: Final = 64
"""The most pools, including the default pool. Each has a slot table of 8 KiB in the meta record."""
POOL_NAME_CHARS_MAX: Final = 63
POOL_FIRST_GROUPS_MAX: Final = 256
"""The most groups with which a pool is created. More can be added afterwards."""

NODES_MAX: Final = 1000
"""The number of nodes up to which new ones may join. A node that replaces another may always join."""
JOIN_TOKENS_MAX: Final = 100
"""The number of valid join tokens in a cluster."""
JOIN_TTL_MS_MIN: Final = 1000
JOIN_TTL_MS_DEFAULT: Final = 3_600_000
JOIN_TTL_MS_MAX: Final = 366 * 86_400_000
"""The longest validity of a join token that expires at all."""

# The history.

MEMORY_LIMIT_BYTES_MIN: Final = 64 << 20
MEMORY_LOW_MARGINS: Final = 1.5
"""The room, as a multiple of the margin at which a node pauses tenants, below which it warns of its memory."""
HISTORY_BYTES: Final = 1 << 30
HISTORY_BYTES_MIN: Final = 1 << 20
"""The default and the lowest size of a recorder's files."""
HISTORY_FREE_BYTES: Final = 1 << 30
"""The disk space that a recorder leaves to its node."""
HISTORY_ROUND_S: Final = 10.0
"""The default and longest interval between two reports of a server."""
HISTORY_ROUND_S_ABOVE: Final = 0.05
HISTORY_QUEUE_BYTES: Final = 4 << 20
"""The size of the reports that a server keeps, and of the requests that a node keeps for its recorder."""
HISTORY_RECORD_BYTES: Final = 256 << 10
"""The size of the records in one report."""
SHORT_ID_CHARS: Final = 8
"""The fewest leading digits that may stand for a trace id or session id. The console shortens ids to this length."""
HISTORY_TRACES_MAX: Final = 20
HISTORY_RECORDS_MAX: Final = 200
"""The number of a tenant's records of one kind in one report: for traces, and for all other kinds."""
HISTORY_RUNS_MAX: Final = 500
"""The number of a job's failed or lost runs that a recorder keeps, and the number of its other runs."""
HISTORY_CONTENDED_MAX: Final = 20
HISTORY_CONTENDED_BYTES_MAX: Final = 1024
"""The number and the total size of the contended names in one point. A query returns as many names."""
HISTORY_STALL_S: Final = 20.0
"""The time without progress after which no change of the cluster waits for a recorder."""
HISTORY_QUERY_S: Final = 1.0
"""The CPU time after which a recorder ends a query."""
HISTORY_RESPONSE_S: Final = 3.0
"""The time for which a router waits for a recorder's response."""
