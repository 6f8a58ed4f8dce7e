# The released name of this module. At run time, holdfast._util.renamed resolves it.
from holdfast._client.info import HolderInfo as HolderInfo
from holdfast._client.info import LockInfo as LockInfo
from holdfast._client.info import MarkInfo as MarkInfo
from holdfast._client.info import SessionInfo as SessionInfo
from holdfast._client.info import lock_info as lock_info
from holdfast._client.info import session_info as session_info
