# The released name of this module. At run time, holdfast._util.renamed resolves it.
from holdfast._client.session import Session as Session
from holdfast._client.session import SessionLoss as SessionLoss
from holdfast._client.session import SessionLostCallback as SessionLostCallback
