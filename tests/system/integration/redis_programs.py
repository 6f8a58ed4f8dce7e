"""One program for each lock library in docs/guide/redis.md.

A program first runs the page's examples, which replace ``EXAMPLE_1`` and so on. With the objects that they created, it
then performs one step for each line of its input on the lock ``$NAME``, and prints ``yes`` or ``no``. ``acquire`` does
not wait and asks for a TTL of 300 s, and ``extend`` raises the TTL to 900 s. For an exception, a program prints
``threw`` and its class, and in PHP also the first word of its cause.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE

from tests.support.optional import Probe, module
from tests.system.integration.examples import ROOT, blocks

NODE_MODULES = Path(sys.prefix) / "redlock" / "node_modules"
PAGE = (ROOT / "docs" / "guide" / "redis.md").read_text()
INTERPRETERS = {"python": (sys.executable, "main.py"), "javascript": ("node", "main.mjs"), "php": ("php", "main.php")}


@dataclass(frozen=True)
class Program:
    """A program, and what the test must know about its library.

    Attributes:
        section: The heading under which the page has the examples.
        name: The pattern by which the library turns ``$NAME`` into a key.
        extends: Whether the library can extend a lock.
    """

    section: str
    language: str
    text: str
    needs: tuple[str | Probe, ...] = ()
    name: str = "{}"
    extends: bool = True


def _node_packages() -> str:
    return "" if (NODE_MODULES / "redlock").exists() else "node-redlock is not installed: make optional"


def php_packages(*libraries: str) -> tuple[str | Probe, ...]:
    """Return the requirements for phpredis and Debian's packages of these libraries."""

    def probe() -> str:
        check = "extension_loaded('redis') or exit(1);"
        check += "".join(f"stream_resolve_include_path('{name}/autoload.php') or exit(1);" for name in libraries)
        missing = subprocess.run(["php", "-r", check], check=False).returncode
        return f"phpredis, {' or '.join(libraries)} is not installed: see .ci/packages.sh" if missing else ""

    return "php", probe


PYTHON_LOOP = """
import sys

for line in sys.stdin:
    try:
        print("yes" if steps[line.strip()]() else "no", flush=True)
    except Exception as error:
        print("threw", type(error).__name__, flush=True)
"""

REDIS_PY_STEPS = """
steps = {
    "acquire": lambda: lock.acquire(blocking=False),
    "extend": lambda: lock.extend(600),
    "release": lambda: lock.release() is None,
}
"""

REDIS_PY = """
EXAMPLE_1
lock = locks.lock(os.environ["NAME"], timeout=300)
"""

DJANGO = """
from django.conf import settings

CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
EXAMPLE_1
settings.configure(CACHES=CACHES)
EXAMPLE_2
lock = caches["locks"].lock(os.environ["NAME"], timeout=300)
"""

# Queueing a task acquires its lock, and running it releases the lock. No worker reads from the broker.
CELERY = """
from celery import Celery

app = Celery(broker="memory://", task_always_eager=True)
EXAMPLE_1
app.conf.task_always_eager = False
order = os.environ["NAME"]
steps = {
    "acquire": lambda: ship.apply_async([order], once={"graceful": True, "timeout": 300}).id is not None,
    "release": lambda: ship.apply([order]).successful(),
}
"""

NODE_LOOP = """
import { createInterface } from "node:readline";

for await (const line of createInterface({ input: process.stdin })) {
  console.log(await steps[line]().then(() => "yes", (error) => (isBusy(error) ? "no" : `threw ${error.name}`)));
}
client.disconnect();
"""

REDLOCK_5 = """
EXAMPLE_1
let lock;
const errors = [];
redlock.on("error", (error) => errors.push(error.name));
const isBusy = () => errors.length > 0 && errors.splice(0).every((name) => name === "ResourceLockedError");
const steps = {
  acquire: async () => (lock = await redlock.acquire([process.env.NAME], 300_000, { retryCount: 0 })),
  extend: async () => (lock = await redlock.extend(lock, 900_000, { retryCount: 0 })),
  release: () => redlock.release(lock, { retryCount: 0 }),
};
"""

REDLOCK_4 = """
import Redis from "ioredis";
import Redlock from "redlock4";

const client = new Redis(process.env.HOLDFAST_RESP_URL);
const redlock = new Redlock([client], { retryCount: 0 });
let lock;
const errors = [];
redlock.on("clientError", (error) => errors.push(error));
const isBusy = (error) => error.name === "LockError" && errors.length === 0;
const steps = {
  acquire: async () => (lock = await redlock.lock(process.env.NAME, 300_000)),
  extend: () => lock.extend(900_000),
  release: () => lock.unlock(),
};
"""

PHP_LOOP = """
while ($line = fgets(STDIN)) {
    try {
        echo $steps[trim($line)]() ? "yes\\n" : "no\\n";
    } catch (Exception $error) {
        echo 'threw ', get_class($error), ' ', strtok(($error->getPrevious() ?? $error)->getMessage(), ' '), "\\n";
    }
}
"""

# Debian's packages have the cache and its Redis driver. The few other parts of an application are defined here.
LARAVEL = r"""<?php
function env($name) { return getenv($name); }
require 'Illuminate/Cache/autoload.php';
use Illuminate\Support\Facades\Cache;

$app = new class extends ArrayObject { function bound($name) { return false; } };
$app['redis'] = new Illuminate\Redis\RedisManager($app, 'phpredis', [
EXAMPLE_1
]);
$app['config'] = ['cache.default' => 'redis', 'cache.prefix' => 'shop', 'cache.stores.redis' => ['driver' => 'redis',
EXAMPLE_2
]];
Cache::swap(new Illuminate\Cache\CacheManager($app));
EXAMPLE_3
$lock = Cache::lock(getenv('NAME'), 300);
$steps = ['acquire' => fn () => $lock->get(), 'release' => fn () => $lock->release()];
"""

SYMFONY = """<?php
require 'Symfony/Component/Lock/autoload.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Predis/autoload.php';
SET_UP
$lock = $factory->createLock(getenv('NAME'), 300);
$steps = [
    'acquire' => fn () => $lock->ACQUIRE(),
    'extend' => fn () => $lock->refresh(900) ?? $lock->isAcquired(),
    'release' => fn () => $lock->release() ?? !$lock->isAcquired(),
];
"""

NODE = ("node", _node_packages)
SYMFONY_PACKAGES = php_packages("Symfony/Component/Lock", "Symfony/Component/Cache", "Predis")
SYMFONY_URLS = {
    "phpredis": "getenv('HOLDFAST_RESP_URL')",
    "predis": r"getenv('HOLDFAST_RESP_URL') . '?class=Predis\Client'",  # As without the extension.
}


def symfony_factory(connection: str, component: str = "Lock") -> str:
    """Return PHP code that creates ``$factory`` from the expression of a URL or a client."""
    namespace = rf"Symfony\Component\{component}"
    return rf"$factory = new {namespace}\{component}Factory({namespace}\Store\StoreFactory::createStore({connection}));"


def symfony(set_up: str, acquire: str = "acquire") -> Program:
    """Return a program whose ``$factory`` is created by this PHP code."""
    text = SYMFONY.replace("SET_UP", set_up).replace("ACQUIRE", acquire) + PHP_LOOP
    return Program("Symfony", "php", text, SYMFONY_PACKAGES)


PROGRAMS = {
    "redis-py": Program("redis-py", "python", REDIS_PY + REDIS_PY_STEPS + PYTHON_LOOP),
    "django-redis": Program(
        "Django", "python", DJANGO + REDIS_PY_STEPS + PYTHON_LOOP, (module("django_redis"),), name=":1:{}"
    ),
    "celery-once": Program(
        "Celery", "python", CELERY + PYTHON_LOOP, (module("celery_once"),), name="qo_ship_order-{}", extends=False
    ),
    "node-redlock-5": Program("Node.js", "javascript", REDLOCK_5 + NODE_LOOP, NODE),
    "node-redlock-4": Program("Node.js", "javascript", REDLOCK_4 + NODE_LOOP, NODE),
    "laravel": Program(
        "Laravel",
        "php",
        LARAVEL + PHP_LOOP,
        php_packages("Illuminate/Cache", "Illuminate/Redis"),
        "shop:{}",
        extends=False,
    ),
    "symfony": symfony("EXAMPLE_1"),
    "symfony-read": symfony("EXAMPLE_1", "acquireRead"),
    "symfony-predis": symfony(symfony_factory(SYMFONY_URLS["predis"])),
    "symfony-predis-exceptions": symfony(symfony_factory(r"new Predis\Client(getenv('HOLDFAST_RESP_URL'))")),
}


class StepFailed(Exception):
    """A program has thrown an exception, or has ended."""


def examples(section: str, language: str) -> list[str]:
    return blocks(PAGE.partition(f"\n## {section}\n")[2].partition("\n## ")[0], language)


@contextlib.asynccontextmanager
async def running(
    program: Program, folder: Path, environment: dict[str, str]
) -> AsyncIterator[Callable[[str], Awaitable[bool]]]:
    """Start a program, and yield a function that makes it perform a step and returns whether the step succeeded."""
    text = program.text
    for number, example in enumerate(examples(program.section, program.language), 1):
        text = text.replace(f"EXAMPLE_{number}", example)
    interpreter, file = INTERPRETERS[program.language]
    (folder / file).write_text(text)
    (folder / "node_modules").symlink_to(NODE_MODULES)
    process = await asyncio.create_subprocess_exec(interpreter, folder / file, env=environment, stdin=PIPE, stdout=PIPE)

    async def step(name: str) -> bool:
        process.stdin.write(f"{name}\n".encode())
        while (line := await process.stdout.readline()).startswith(b"working on order"):
            pass
        if line not in (b"yes\n", b"no\n"):
            raise StepFailed(line.decode())
        return line == b"yes\n"

    try:
        if text != program.text:
            assert await process.stdout.readline() == b"working on order 7\n"
        yield step
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
