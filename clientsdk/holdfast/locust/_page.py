"""Keeps API keys off Locust's web page and out of its reports.

The page needs no sign-in. It shows the host, and its form can change the host and any option of the run. A visitor
could therefore have the users send their key to another server.
"""

from __future__ import annotations

import logging
from typing import Any

import flask
from locust.argument_parser import default_args_dict, ui_extra_args_dict
from locust.env import Environment

from holdfast.protocol.typed import variable

from ._operations import Operations
from ._target import VARIABLES, interface_of, without_credentials

log = logging.getLogger("holdfast.locust")


def keep_keys_secret(environment: Environment, web_ui: Any = None, **_: Any) -> None:
    """Remove credentials from the hosts of a run, and restrict the form of its web page."""
    classes: set[Any] = {*environment.user_classes, *(environment.available_user_classes or {}).values()}
    ours: list[Any] = [user for user in classes if issubclass(user, Operations)]
    # The host of a run that also has other users may need its password for their service.
    for owner in (environment, environment.parsed_options, *ours):
        host = getattr(owner, "host", None) or ""
        if host != without_credentials(host) and (len(ours) == len(classes) or "hf_" in host):
            owner.host = without_credentials(host)
            if owner is not environment.parsed_options:
                log.warning("the credentials in the host are ignored: pass the key in HOLDFAST_API_KEY")
    if web_ui is None:
        return
    used = {user.through for user in ours}
    if "grpc" in used:
        used = set(VARIABLES)  # The scheme of any host can decide whether gRPC uses TLS.
    known = {environment.host, *(user.host for user in ours), *map(variable, VARIABLES.values())}

    def check_form() -> flask.Response | None:
        form = flask.request.form
        host = form.get("host", "").replace("<", "").replace(">", "")  # as Locust changes it
        options = vars(environment.parsed_options) if environment.parsed_options else {}
        if "hf_" in host and host != without_credentials(host):
            message = "The host must not contain a key. Pass the key in HOLDFAST_API_KEY."
        elif host not in known and interface_of(host) in used:
            message = "The users send an API key to the host, so it cannot be changed here. Restart Locust with --host."
        elif form and (fixed := (options.keys() & form.keys()) - {*default_args_dict(), *ui_extra_args_dict()}):
            message = f"The option {min(fixed)} cannot be changed here."
        else:
            return None
        return flask.jsonify({"success": False, "message": message, "host": environment.host})

    web_ui.app.before_request(check_form)
