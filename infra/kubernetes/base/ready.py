"""The readiness probe of a node: python ready.py SETTINGS

The kubelet's own HTTP probe cannot present the client certificate that the node's metrics port requires.
"""

import http.client
import os
import ssl
import sys
import tomllib

with open(sys.argv[1], "rb") as file:
    settings = tomllib.load(file)["node"]
context = ssl.create_default_context(cafile=settings["tls-ca"])
context.check_hostname = False
context.load_cert_chain(os.environ["HOLDFAST_NODE_TLS_CERT"], os.environ["HOLDFAST_NODE_TLS_KEY"])
port = int(settings["metrics"].rpartition(":")[2])
connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=4, context=context)
try:
    connection.request("GET", "/readyz")
    response = connection.getresponse()
    sys.exit(0 if response.status == http.client.OK else response.read().decode().strip())
except OSError as error:
    sys.exit(f"the node does not respond: {error}")
