"""Pickles clients and locks as their arguments. Each process loads one client for the same arguments.

Loading neither connects nor needs any settings. Dask's scheduler loads tasks only to pickle them again, and a
``multiprocessing.Pool`` hangs if a worker cannot load its task. The client's calls raise such errors instead.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, SupportsIndex

from holdfast._transport.api_keys import service_id_of
from holdfast._transport.exit_handlers import install_again_after_fork
from holdfast._transport.url import KEY, KEY_FILE, parse_url
from holdfast._util.fork import process_mutex
from holdfast._util.local_object import LocalObject, Reduced
from holdfast.errors import HoldfastError, InvalidArgument
from holdfast_common.protocol.frames import Mode

if TYPE_CHECKING:
    from holdfast._transport.origins import Origin

CLIENTS_MAX: Final = 64
"""The number of unpickled clients that a process keeps. An older one stays open only while it is in use."""

_clients: Final[dict[tuple[object, ...], Any]] = {}
"""The unpickled clients, least recently loaded first."""
_mutexes: Final[dict[int, threading.RLock]] = {}


class PicklableClient(LocalObject):
    """The base class of the clients for asyncio and for threads."""

    _is_shared = False
    """Whether the client was unpickled, so that other tasks of the process may be using it."""

    @property
    def _origin(self) -> Origin | None:
        raise NotImplementedError

    def __reduce_ex__(self, protocol: SupportsIndex, /) -> Reduced:
        return super().__reduce_ex__(protocol) if self._origin is None else _reduce_client(self._origin)


def _reduce_client(origin: Origin) -> Reduced:
    """Return the call that loads the client of ``origin``. Connect once if its cluster and tenant are still unknown."""
    connect, arguments = origin.call
    for name, variables in (("tls", "HOLDFAST_CA and HOLDFAST_CERT"), ("telemetry", "the global providers")):
        if not isinstance(arguments[name], bool | None):
            raise TypeError(
                f"cannot pickle a Holdfast client whose {name} argument is an object of this process: set {variables} "
                f"instead, or write 'client = {connect.__module__.split('._')[0]}.connect({name}=...)' in the worker"
            )
    if arguments["url"] is not None:
        parse_url(arguments["url"])  # It rejects a URL that contains a key, which the test kit lets pass.
    service_id = service_id_of(origin.current_settings[1])
    if not service_id.digest:
        _shake_hands(origin)
    return _load_client, (connect, tuple(arguments.items()), service_id.digest)


def _shake_hands(origin: Origin) -> None:
    """Log in over a connection of its own, which leaves the client lazy and needs no event loop."""
    from holdfast._transport.threaded.transport import BlockingTransport  # noqa: PLC0415 - asyncio rarely needs it

    transport = BlockingTransport(*origin.current_settings)
    try:
        transport.describe(origin.process())
        transport.run(transport.ready())
    except HoldfastError as error:
        error.add_note("A client must have connected once before it is pickled, to learn its cluster and tenant.")
        raise
    finally:
        transport.run(transport.close())


def _load_client(connect: Callable[..., Any], arguments: tuple[tuple[str, Any], ...], digest: bytes) -> Any:
    key = connect, arguments, digest, *map(os.environ.get, ("HOLDFAST_URL", "HOLDFAST_CA", KEY, KEY_FILE))
    with process_mutex(_mutexes):
        client = _clients.pop(key, None)
        if client is None or client._is_closed:
            client = _new_client(connect, dict(arguments), digest)
        _clients[key] = client
        if len(_clients) > CLIENTS_MAX:
            del _clients[next(iter(_clients))]
    return client


def _new_client(connect: Callable[..., Any], arguments: dict[str, Any], digest: bytes) -> Any:
    settings_error = ""
    try:
        client = connect(lazy=True, **arguments)
    except InvalidArgument as error:
        settings_error = f"a pickled client has no API key, and reads the environment of the worker: {error}"
        client = connect(lazy=True, **arguments | {"url": "holdfast://unset.invalid", "api_key": "hf_unset_unset"})
    client._is_shared, origin = True, client._origin
    origin.call = connect, arguments
    service_id = service_id_of(origin.settings[1])
    service_id.digest, service_id.is_required, service_id.settings_error = digest, True, settings_error
    install_again_after_fork(origin)
    return client


def reduce_lock(lock: Any, nesting_class: type | None, *, is_recipe: bool = False) -> Reduced | None:
    """Return the call that creates a lock with the same arguments, or None if it depends on a session."""
    grant, arguments = lock._grant, lock._arguments()
    options, origin = grant.hold.options, getattr(lock, "_process", grant.transport).origin
    if origin is None or grant.hold.session is not None:
        return None
    needs_router = is_recipe or (options and options.mode in (Mode.TREE, Mode.TREE_SHARED))
    settings = grant.is_lazy, grant.max_duration_ms, grant.max_hold_ms
    return _load_lock, (_reduce_client(origin)[1], type(lock), arguments, bool(needs_router), settings, nesting_class)


def _load_lock(
    client_arguments: tuple[Any, ...], lock_class: type, arguments: tuple[Any, ...], needs_router: bool,
    settings: tuple[bool, int, int], nesting_class: Any,
) -> Any:  # fmt: skip
    lock, holder = _load_client(*client_arguments)._load_lock(lock_class, arguments, needs_router=needs_router)
    lock._grant.is_lazy, lock._grant.max_duration_ms, lock._grant.max_hold_ms = settings
    return lock if nesting_class is None else nesting_class.wrap(lock, holder)
