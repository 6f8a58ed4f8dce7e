"""The entry point for ``locust -f``. It defines the options and user classes, and records the results.

User classes are named after the interface and the scenario, such as ``SdkUncontended``, ``HttpHotLocks`` or
``GrpcKeepalive``. List the ones to run on Locust's command line. ``--host`` is the HTTP address of the service.
"""

from __future__ import annotations

import logging
import time
from functools import partial
from pathlib import Path
from typing import Any

import gevent
import msgspec
from locust import events
from locust.argument_parser import LocustArgumentParser
from locust.env import Environment
from locust.runners import MasterRunner, WorkerRunner

from holdfast._transport.url import key_of_environment
from holdfast.errors import InvalidArgument
from holdfast.locust import Outcome, RequestFailed
from holdfast_common.protocol.text.values import read_env
from loadtests.locust import scenarios
from loadtests.locust.catalogue import INTERFACES, NOISY_TENANT, SCENARIOS, user_class
from loadtests.locust.figures import Figures
from loadtests.locust.plans import Turn
from loadtests.locust.shapes import SHAPES, PlannedShape
from loadtests.locust.sync_user import SyncUser
from loadtests.locust.tenants import Administration
from loadtests.locust.timeline import Row, Timeline, period_of

REPORT = "holdfast"
"""The key under which workers send their rows to the master."""

for _interface in INTERFACES:
    for _scenario in (getattr(scenarios, each) for several in SCENARIOS.values() for each in several):
        if _interface == "sdk" or not issubclass(_scenario, SyncUser):
            _name = user_class(_interface, _scenario.__name__)
            globals()[_name] = type(_name, (_scenario,), {"through": _interface, "__doc__": _scenario.__doc__})
del _scenario  # Locust would run it as another user class.


@events.init_command_line_parser.add_listener
def _options(parser: LocustArgumentParser) -> None:
    add: Any = parser.add_argument
    # Locust's page shows the values of options, even of secret ones, and needs no sign-in.
    hidden = partial(add, default="", include_in_web_ui=False)
    hidden("--url", env_var="HOLDFAST_URL", help="service URL for SDK users: holdfast[s]://HOST:PORT")
    hidden("--grpc", env_var="HOLDFAST_GRPC", help="service address for gRPC users: [grpc[s]://]HOST:PORT")
    hidden("--api-key", help="deprecated, because other programs can read a command line: set HOLDFAST_API_KEY")
    hidden("--operator-key", help="deprecated for the same reason: set HOLDFAST_OPERATOR_KEY")
    add("--tenants", type=int, default=0, help="number of temporary tenants to create and spread the users over")
    add("--pools", default="", help="comma-separated existing pools to spread the temporary tenants over")
    add("--plan", default="unlimited", help="plan of the temporary tenants: free, standard or unlimited")
    add(
        "--tenant-rate",
        type=int,
        default=0,
        help="operations per second allowed for each temporary tenant; 0 uses the plan's limit",
    )
    add("--noisy-rate", type=int, default=0, help="a different --tenant-rate for the flooding tenant")
    add("--rate", type=float, default=10.0, help="maximum scenario steps per second for each user")
    add(
        "--shape",
        choices=["", *SHAPES],
        default="",
        help="shape of the load over time; -u sets its peak users and -t its duration",
    )
    hidden("--figures", help="save the per-second results in this JSON file")
    add("--scenario", default="", help="name of the run in the results file")


class Recording:
    """The recorder of this process's requests. On the master, it also adds the results that the workers send."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        options: Any = environment.parsed_options
        self._timeline = Timeline(period_of(options.run_time or 0))
        self._users: list[Turn] = []
        self._began_s = time.time()
        self._ended_s = 0.0
        self._administration = Administration(options.operator_key or read_env("HOLDFAST_OPERATOR_KEY"))
        # Locust sends all options to the workers, which do not need the operator key.
        options.operator_key = ""
        hooks = environment.events
        hooks.request.add_listener(self._note)
        hooks.user_error.add_listener(self._note_error)
        if isinstance(environment.runner, WorkerRunner):
            hooks.report_to_master.add_listener(self._send)
            return
        if isinstance(environment.runner, MasterRunner):
            hooks.worker_report.add_listener(self._receive)
        hooks.test_start.add_listener(self._begin)
        hooks.test_stopping.add_listener(self._stopping)
        hooks.quitting.add_listener(self._end)
        gevent.spawn(self._count_users)

    def _note(self, response_time: float | None, context: dict[str, Any], **_: Any) -> None:
        request = context["verb"], context["judged"], context["outcome"], response_time or 0.0
        self._timeline.note(time.time(), *request, gave_up=context.get("gave_up", False))

    def _note_error(self, **_: Any) -> None:
        self._timeline.note(time.time(), "scenario", True, Outcome.FAILED, 0.0)

    def _send(self, data: dict[str, Any], **_: Any) -> None:
        data[REPORT] = msgspec.msgpack.encode(self._timeline.taken())

    def _receive(self, data: dict[str, Any], **_: Any) -> None:
        self._timeline.add(msgspec.msgpack.decode(data[REPORT], type=list[Row]))

    def _begin(self, **_: Any) -> None:
        # Set the keys before any user starts. Locust sends the options to the workers with the start command.
        options: Any = self._environment.parsed_options
        options.api_keys = []
        try:
            if options.tenants:
                host = self._environment.host or ""
                pools = options.pools.split(",") if options.pools else []
                self._administration.make(host, options.tenants, options.plan, options.tenant_rate, pools)
                if options.noisy_rate:
                    self._administration.limit(NOISY_TENANT, options.noisy_rate)
                options.api_keys = [made.api_key for made in self._administration.made[: options.tenants]]
            else:
                options.api_keys = [options.api_key or key_of_environment()]
        except (RequestFailed, InvalidArgument) as error:
            self._fail("the run has no tenants", error)
            runner: Any = self._environment.runner
            gevent.spawn(runner.quit if options.headless else runner.stop)

    def _fail(self, what: str, error: Exception) -> None:
        logging.getLogger(__name__).error("%s: %s", what, error)
        self._timeline.note(time.time(), "tenants", True, Outcome.FAILED, 0.0)
        self._environment.process_exit_code = 1

    def _count_users(self) -> None:
        runner = self._environment.runner
        assert runner is not None
        while True:
            self._users.append(Turn(time.time(), runner.user_count))
            gevent.sleep(self._timeline.period_s)

    def _stopping(self, **_: Any) -> None:
        # From here on the users only finish their current steps, which must not count as a full load.
        self._ended_s = time.time()

    def _end(self, **_: Any) -> None:
        options: Any = self._environment.parsed_options
        try:
            self._administration.remove()
        except RequestFailed as error:
            self._fail("the tenants of the run were not deleted", error)
        if options.figures:
            path = Path(options.figures)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(msgspec.json.encode(self._figures(options)))

    def _figures(self, options: Any) -> Figures:
        shape = self._environment.shape_class
        turns = shape.turns if isinstance(shape, PlannedShape) else [Turn(self._began_s, options.num_users)]
        used = {getattr(user, "through", "") for user in self._environment.user_classes}
        through = ", ".join(interface for interface in INTERFACES if interface in used)
        rows, period_s = self._timeline.rows(), self._timeline.period_s
        return Figures(options.scenario, through, options.shape, rows, turns, self._users, self._ended_s, period_s)


@events.init.add_listener
def _begin(environment: Environment, **_: Any) -> None:
    # gevent's clock did not advance during the imports, so -t would count that time as part of the run.
    gevent.get_hub().loop.update_now()
    options: Any = environment.parsed_options
    if options.shape and not isinstance(environment.runner, WorkerRunner):
        environment.shape_class = SHAPES[options.shape]()
        environment.shape_class.runner = environment.runner
    Recording(environment)
