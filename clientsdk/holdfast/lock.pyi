# The released name of this module. At run time, holdfast._util.renamed resolves it.
from holdfast._client.base_lock import LostCallback as LostCallback
from holdfast._client.lock import Lock as Lock
from holdfast._client.lock import Semaphore as Semaphore
