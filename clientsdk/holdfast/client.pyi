# The released name of this module. At run time, holdfast._util.renamed resolves it.
from holdfast._client.client import Client as Client
from holdfast._client.connecting import Connecting as Connecting
from holdfast._client.connecting import connect as connect
from holdfast._client.connecting import resolve_endpoint as resolve_endpoint
