# The old path of this module, for type checkers. At run time, holdfast._old_paths resolves it.
from holdfast._client.grant import LostCallback as LostCallback
from holdfast._client.lock import Lock as Lock
from holdfast._client.lock import Semaphore as Semaphore
