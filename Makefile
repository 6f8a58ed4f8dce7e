# Every target installs what it needs into .venv first; the first command ever typed may be any of them.
# .venv is made with PYTHON, by default the first of these that is Python 3.11 or later and can make environments.
PYTHONS := python3 python python3.15 python3.14 python3.13 python3.12 python3.11
IS_USABLE := -c 'import sys, ensurepip, venv; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1
PYTHON ?= $(shell for each in $(PYTHONS); do $$each $(IS_USABLE) && echo $$each && exit; done; echo python3)
BIN := .venv/bin
PYTEST := $(BIN)/python -m pytest $(PYTEST_OPTIONS)
INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt
SOURCES := setup.py clientsdk shard router tests loadtests infra
.DEFAULT_GOAL := help
# Tests start hundreds of processes; without bytecode on disk each would compile the sources anew.
unexport PYTHONDONTWRITEBYTECODE

# An existing .venv keeps its Python. To change that, run make clean first.
.venv/bin/pip:
	@$(PYTHON) $(IS_USABLE) || { echo "Holdfast needs Python 3.11 or later with the module venv (Debian: apt install python3-venv), and '$(PYTHON)' is not that. To name another: make PYTHON=/path/to/python3 $(MAKECMDGOALS)"; exit 1; }
	@$(PYTHON) -m venv .venv

# What serves, without the tools of development.
.venv/serves: pyproject.toml constraints.txt | .venv/bin/pip
	@echo "Installing Holdfast into .venv ..."
	@$(INSTALL) -e '.[server]'
	@touch $@

.venv/installed: .venv/serves
	@echo "Installing the tools of development into .venv ..."
	@$(INSTALL) -e '.[dev]'
	@touch $@

.venv/load-installed: .venv/installed
	$(INSTALL) -e '.[dev,load]'
	@touch $@

# atheris has wheels for some versions of Python on Linux. Elsewhere it is built from its source, which needs clang.
.venv/fuzz-installed: .venv/installed
	$(INSTALL) -e '.[dev,fuzz]'
	@touch $@

# What is measured runs as anybody installs it, compiled: from a wheel of the checkout, unpacked beside the packages of
# .venv. All else, whatever you start from .venv/bin by hand too, runs the sources as they stand.
COMPILED := PYTHONPATH="$(CURDIR)/.venv/compiled-packages"
.venv/compiled: .venv/serves setup.py $(shell find clientsdk/holdfast shard/holdfast_shard router/holdfast_router -type f ! -path '*/__pycache__/*')
	@echo "Compiling Holdfast (some three minutes; again when its sources have changed) ..."
	@touch .venv/compiling
	@$(BIN)/pip install --quiet --disable-pip-version-check --no-deps --upgrade --target .venv/compiled-packages .
	@ls .venv/compiled-packages/*__mypyc.* >/dev/null 2>&1 || echo "Not compiled, so it takes more CPU. Is there a C compiler? $(BIN)/pip wheel -v --no-deps -w dist . tells."
	@mv .venv/compiling $@  # as old as the sources that were read: what changed meanwhile is newer

.PHONY: help install up test browser optional holders digests soak monitoring stores slow elsewhere check fmt bench load compare sim mutants fuzz api coverage proto clean failover chaos extent recipes
help:  ## What there is
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 12

install: .venv/installed  ## Make .venv

up: .venv/serves  ## Run the service here: three nodes, two groups, one router
	$(BIN)/holdfast up

# Each worker takes tests that lie together: those of a folder share a cluster, which else all would start.
test: .venv/installed  ## Run all fast tests; those that need an optional program are skipped without it
	$(PYTEST) -n 5 --dist worksteal -m 'not long'

# Beside Debian's chromium and chromium-driver.
browser: .venv/installed  ## Install what judges the console's accessibility, for its tests in a browser
	npm install --silent --no-save --prefix .venv axe-core@4.14.1

optional: browser .venv/fuzz-installed  ## Run only the fast tests that need optional programs; .ci/run lists their packages
	$(INSTALL) matplotlib
	$(PYTEST) -n 3 --dist loadfile -m 'needs and not long'

holders: .venv/installed  ## Run every scenario over every way to hold a lock
	$(PYTEST) -n 3 --dist worksteal tests/system/holders

# OTHER_PYTHON: the interpreter of another .venv, which writes the logs of the newest level for this one to replay.
digests: .venv/installed  ## Check that logs have the same digests under this Python as where they were written
	HOLDFAST_TEST_OTHER_PYTHON='$(OTHER_PYTHON)' $(PYTEST) tests/system/released/test_logs.py tests/system/released/test_python_versions.py tests/protocol/test_characters.py

.venv/validators-installed: .venv/serves
	$(BIN)/python -m venv .venv/validators
	.venv/validators/bin/pip install --quiet --disable-pip-version-check kubernetes-validate==1.37.0
	@touch $@

# Each file has a cluster of its own, and mostly waits. infra/README.md lists the programs that the tests need.
monitoring: .venv/installed .venv/validators-installed  ## Prometheus watches a cluster: each alert on its fault, each query; infra/ by its own tools
	PATH="$$PATH:/usr/sbin:$(CURDIR)/.venv/validators/bin" $(PYTEST) -n 3 --dist loadfile -m long tests/system/monitoring

stores: .venv/installed  ## Stop a lock holder 200 times before real stores (needs minio on PATH); the test kit under xdist
	$(PYTEST) -m long tests/sdk/fencing tests/sdk/kit

slow: .venv/installed  ## Run the long tests that no other target runs: restarts, upgrades, older releases, faults, load
	$(PYTEST) -n 3 -m 'long and not soak' $(addprefix --ignore=tests/,system/holders system/monitoring system/installation sdk/fencing sdk/kit)

soak: .venv/installed  ## Search for many minutes: the reference model, schedules of Raft and agents, generated requests
	$(PYTEST) -n 2 -m soak

elsewhere: .venv/installed  ## Install the wheel and from git in fresh environments, and use them there
	$(PYTEST) -n 2 --dist loadfile tests/system/installation

check: .venv/installed  ## Lint, format, types, layers
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/mypy clientsdk/holdfast shard/holdfast_shard router/holdfast_router
	$(BIN)/lint-imports

fmt: .venv/installed  ## Format, and mend what can be mended
	$(BIN)/ruff format $(SOURCES)
	$(BIN)/ruff check --fix $(SOURCES)

bench: .venv/load-installed .venv/compiled  ## Figures of a local cluster, medians of five: BENCH='--concurrency 256 --flame load-reports'
	$(COMPILED) $(BIN)/python -m loadtests.bench --json load-reports/bench.json $(BENCH)

load: .venv/load-installed .venv/compiled  ## Load test by Locust: SCENARIO= THROUGH= SHAPE= USERS= SECONDS= WORKERS=; see loadtests/README.md
	$(COMPILED) $(BIN)/python -m loadtests.locust.run $(if $(SCENARIO),--scenario $(SCENARIO)) $(if $(THROUGH),--through $(THROUGH)) $(if $(SHAPE),--shape $(SHAPE)) $(if $(USERS),--users $(USERS)) $(if $(SECONDS),--seconds $(SECONDS)) $(if $(WORKERS),--workers $(WORKERS)) $(LOAD)

compare: .venv/load-installed .venv/compiled  ## Holdfast beside Redis, Redlock, etcd, ZooKeeper and PostgreSQL; shorter: COMPARE='--peers holdfast redis'
	$(COMPILED) $(BIN)/python -m loadtests.compare --json load-reports/compare.json --chart load-reports/compare.svg $(COMPARE)

failover: .venv/installed .venv/compiled  ## Kill, stop and restart nodes under load; judge every belief, measure the gaps
	$(COMPILED) $(BIN)/python -m tests.chaos.failover --rounds 10 --fault kill
	$(COMPILED) $(BIN)/python -m tests.chaos.failover --rounds 5 --fault stop
	$(COMPILED) $(BIN)/python -m tests.chaos.failover --rounds 3 --fault all
	if [ "$$(id -u)" = 0 ]; then for fault in both unheard deaf; do $(COMPILED) $(BIN)/python -m tests.chaos.failover --rounds 5 --fault $$fault || exit 1; done; fi

MINUTES ?= 10
chaos: .venv/installed .venv/compiled  ## Processes, links, disks and clocks fail for MINUTES (10) under load; the history is judged
	$(COMPILED) $(BIN)/python -m tests.chaos --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

mutants: .venv/installed  ## Seed every known bug in turn; show which test or seed catches it
	$(BIN)/python -m tests.mutants

extent: .venv/load-installed .venv/compiled  ## How far a cluster goes: waiters, sessions, expiry, an agent, locks held, groups
	for what in names waiters sessions expiring agent rows million locks groups "groups --levels 16 --nodes 6"; do $(COMPILED) $(BIN)/python -m loadtests.extent $$what || exit 1; done

recipes: .venv/load-installed .venv/compiled  ## Check and time the recipes on real clusters (25 minutes; needs libfaketime and PostgreSQL)
	for what in tree leader claims all once; do $(COMPILED) $(BIN)/python -m loadtests.recipes $$what || exit 1; done

SEEDS ?= 10000
sim: .venv/installed  ## Simulate the whole system, SEEDS=10000 times, on from where it stopped; replay one: .venv/bin/python -m tests.simulation replay SEED
	$(BIN)/python -m tests.simulation many --seeds $(SEEDS)

fuzz: .venv/fuzz-installed  ## Any bytes to everything that reads bytes, led by coverage, for SECONDS=60
	$(BIN)/python -m tests.fuzz -max_total_time=$(or $(SECONDS),60)

api: .venv/installed  ## Requests made up from the OpenAPI document, 200 for each operation
	$(PYTEST) -m long tests/system/contract

coverage: .venv/installed  ## Branch coverage of the state machines and the engine by their fast tests; at least 95 %
	$(BIN)/python -m coverage run -m pytest -m 'not long' --timeout=300 tests/shard/machine tests/shard/raft tests/fuzz
	$(BIN)/python -m coverage report
	$(BIN)/python -m tests.support.branches

proto: .venv/installed  ## Generate the committed stubs of clientsdk/holdfast/v1 from its .proto files
	$(BIN)/python -m grpc_tools.protoc -Iclientsdk --python_out=clientsdk --pyi_out=clientsdk clientsdk/holdfast/v1/*.proto
	$(BIN)/python -m grpc_tools.protoc -Iclientsdk --grpc_python_out=clientsdk $$(grep -l '^service' clientsdk/holdfast/v1/*.proto)

clean:  ## Remove everything that can be made again
	rm -rf .venv build dist *.egg-info clientsdk/*.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
