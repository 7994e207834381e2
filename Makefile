# Requires make and Python 3.15 or newer. All other tools are installed into .venv, which is created on demand.
#
#   make test                 check formatting and lint, and run the quick tests; do this before each commit
#   make test-slow            run the tests that CI adds: servers, the browser, kills, a partition, a deploy, the upgrade
#   make test-ci              run the tests of both targets above, which is faster than one after the other
#   make test-newest          run a short set of tests with the newest Django and warnings as errors; NEWEST=python3.16
#   make test-lowest          run a short set with the lowest allowed versions of the dependencies
#   make test-lowest-integrations   test each integration with its lowest version; a part of the release tier
#   make test-free-threaded   run a short set on a Python without the GIL; FREE_THREADED=python3.15t
#   make test-macos           run a short set under an imitation of macOS; MACOS_TESTS=tests runs all quick tests
#   make test-windows         set up Wine, and run the tests for Windows on Windows builds of Python; ARGS=--help
#   make test-release         run everything else, in parts; skips the parts that have passed on this tree
#   make test-release PART=p  run one part of the release tier, even if it has passed
#   make release-status       list the parts of the release tier, and which of them have passed on this tree
#   make lint                 check formatting, lint and types
#   make demo                 run three nodes under load and kill two of them, without losing a job
#   make sim SEEDS=n          run `make failed`, then n simulations with faults
#   make failed               run the simulation seeds that have failed in the past
#   make properties TIMES=n   run the property tests with n times their full number of examples, chosen at random
#   make model EXAMPLES=n     compare a node with the reference model of the queue in n examples; SEED=n
#   make mutations SEEDS=n    break the core in one line at a time, and check that one of n simulations detects it
#   make chaos ROUNDS=n       run n rounds of kills and other faults on real processes
#   make platform             test every feature under real servers, across deploys; ARGS="all --jobs 2", ARGS=--help
#   make partitions ROUNDS=n  run each kind of network partition n times on five processes (needs root, ip and nft)
#   make fuzz FRAMES=n        fuzz the codecs with n frames, and the ports of a live cluster with a tenth as many
#   make soak MINUTES=n       alternate simulations, kills and partitions for n minutes, or until one fails
#   make steady MINUTES=n     run a cluster for n minutes, kill a node every 20 s, and check for resource leaks
#   make docs                 build the documentation site in build/site
#   make bench                run the short version of every benchmark; see bench/README.md
#   make clean                remove everything that these targets create
#
# Set PYTHON=python3.15 to use another interpreter, and DURATIONS=n to list the n slowest tests of each pytest run.

PYTHON ?= python3
VENV ?= .venv
SEEDS ?= 60
ROUNDS ?= 1
MINUTES ?= 10
FRAMES ?= 1000000
TIMES ?= 10
NEWEST ?= python3
FREE_THREADED ?= python3.15t
BENCHES ?=
ARGS ?=
PART ?=
DURATIONS ?=

# The tests and the demo start hundreds of processes. Without cached bytecode, each would recompile every module.
unexport PYTHONDONTWRITEBYTECODE

BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

# Many tests wait for a process or a timer, so two workers for each core keep the cores busy.
WORKERS ?= $(shell $(PYTHON) -c 'import os; print(min(2 * os.cpu_count(), 12))')
PARALLEL := --numprocesses $(WORKERS) --dist worksteal
REPORT := -q $(if $(DURATIONS),--durations $(DURATIONS))
PYTEST := $(BIN)/python -m pytest $(REPORT)
PIP_INSTALL := -m pip install --quiet --disable-pip-version-check

# These tests reach every part that depends on the version of a dependency.
COMPAT_TESTS := tests/unit/model/codec/test_values.py tests/unit/model/codec/test_frames.py tests/unit/runtime/network/test_transport.py \
	tests/unit/dashboard/test_site.py tests/unit/system/os/test_facts.py \
	$(patsubst %,tests/integration/test_%.py,client large_payloads)
# These tests reach the parts that depend on the version of Django. In .venv, django-celery-beat holds that version back.
# One test forks a process with threads on purpose, and Python's warning about that would be an error here.
test-newest: COMPAT_TESTS = $(patsubst %,tests/integration/test_django_%.py,backend queues transactions) -k "not forked" \
	tests/integration/test_child_programs.py::test_task_of_the_django_backend_runs_in_a_child
# These tests reach the parts in which threads share state, or inherit a context.
test-free-threaded: COMPAT_TESTS = tests/unit/runtime/network/test_nonblocking.py tests/unit/runtime/driver/test_mailbox.py \
	tests/unit/runtime/executor/test_thread_jobs.py tests/unit/system/concurrency/test_thread_context.py \
	$(patsubst %,tests/integration/test_%.py,concurrent_enqueues intake)
# These tests reach the branches for macOS in zhero/_system/os/.
MACOS_TESTS ?= tests/unit/system/os tests/unit/runtime/discovery/test_addresses.py tests/unit/runtime/storage/journal/test_data_dir.py \
	$(patsubst %,tests/integration/test_%.py,node forks_and_descriptors processes)
LOWEST_REQUIREMENTS = $(shell sed -n 's/^dependencies = //p' pyproject.toml | grep -o '[a-z]*>=[0-9.]*' | tr '>' '=')
LOWEST_INTEGRATIONS = $(shell sed -n 's/^    "\([a-z-]*\)": "\([0-9.]*\)",$$/\1==\2/p' zhero/_system/integrations.py)
INTEGRATION_TESTS := tests/unit/test_opentelemetry.py tests/unit/test_sentry.py \
	$(patsubst %,tests/integration/test_%.py,celery django_backend django_transactions fastapi fastapi_background \
	fastapi_dependencies fastapi_routes flask outbox pytest_plugin sqlalchemy)

.PHONY: test test-slow test-ci test-newest test-lowest test-release release-status ci-parallel slow-parallel slow-alone
.PHONY: test-lowest-integrations test-free-threaded test-macos test-windows venv-free-threaded
.PHONY: venv-newest venv-lowest bytecode lint ruff mypy pyright docs demo bench clean
.PHONY: sim failed model properties mutations chaos platform partitions fuzz soak steady

# The markers that select the tests are described in pyproject.toml. Every test belongs to exactly one tier.
test: ruff
	$(PYTEST) $(PARALLEL) -m "not slow and not release"

slow-parallel: $(INSTALLED)
	$(PYTEST) $(PARALLEL) -m "slow and not release and not alone"

slow-alone: $(INSTALLED)
	$(PYTEST) -m "slow and not release and alone"

test-slow: $(INSTALLED)
	@$(MAKE) --no-print-directory --keep-going --jobs 1 slow-parallel slow-alone

# Each worker collects all tests at the start of a run, and workers are idle at its end. One run pays for that once.
ci-parallel: $(INSTALLED)
	$(PYTEST) $(PARALLEL) -m "not release and not alone"

test-ci: $(INSTALLED)
	@$(MAKE) --no-print-directory --keep-going --jobs 1 ci-parallel slow-alone

test-release: $(INSTALLED)
	@$(BIN)/python -m tests.release --workers $(WORKERS) $(PART)

release-status: $(INSTALLED)
	@$(BIN)/python -m tests.release --status

# These environments are created each time, so that they follow new releases and changes of pyproject.toml.
venv-newest: COMPAT_PYTHON = $(NEWEST)
venv-free-threaded: COMPAT_PYTHON = $(FREE_THREADED)
venv-lowest: COMPAT_PYTHON = $(PYTHON)
venv-lowest: COMPAT_REQUIREMENTS = $(LOWEST_REQUIREMENTS)
venv-newest venv-lowest venv-free-threaded: venv-%:
	$(COMPAT_PYTHON) -m venv --clear .venv-$*
	@.venv-$*/bin/python $(PIP_INSTALL) --upgrade 'pip>=25.1'
	.venv-$*/bin/python $(PIP_INSTALL) -e '.[standard]' --group compat $(COMPAT_REQUIREMENTS)

# With this variable, no extension module switches the GIL back on, and a Python that needs the GIL does not start.
test-free-threaded: export PYTHON_GIL = 0
test-newest test-lowest test-free-threaded: test-%: venv-%
	@.venv-$*/bin/python --version && .venv-$*/bin/python -m pip freeze | grep -iE '^(django|pyzmq|msgpack|psutil|waitress)=='
	PYTHONWARNINGS=error .venv-$*/bin/python -m pytest $(REPORT) $(PARALLEL) -m "not release" $(COMPAT_TESTS)

# Old libraries use what Python has deprecated since.
test-lowest-integrations: venv-lowest
	.venv-lowest/bin/python $(PIP_INSTALL) --group integrations $(LOWEST_INTEGRATIONS)
	.venv-lowest/bin/python -m pytest $(REPORT) $(PARALLEL) -W ignore::DeprecationWarning \
	  -m "not release" $(INTEGRATION_TESTS)

test-macos: $(INSTALLED)
	$(BIN)/python -m tests.macos $(REPORT) $(PARALLEL) -m "not slow and not release" $(MACOS_TESTS)

test-windows: $(INSTALLED)
	@$(BIN)/python -m tests.windows $(ARGS)

# In a fresh checkout, every pytest worker would compile all test files. An error is left for `make test` to report.
bytecode: $(INSTALLED)
	-$(PYTEST) --collect-only >/dev/null

lint: ruff
	@$(MAKE) --no-print-directory --jobs 2 mypy pyright

ruff: $(INSTALLED)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .

mypy pyright: $(INSTALLED)
	$(BIN)/$@

demo: $(INSTALLED)
	@$(BIN)/python -m examples.demo

sim: failed
	@$(BIN)/python -m tests.sim --seeds $(SEEDS)

failed: $(INSTALLED)
	@$(BIN)/python -m tests.sim --failed

properties: $(INSTALLED)
	ZHERO_TIMES=$(TIMES) $(PYTEST) $(PARALLEL) --timeout 1800 tests/property

model: EXAMPLES = 2000
model: SEED = 1
model: ARGS = -k behaves
model: $(INSTALLED)
	MODEL_EXAMPLES=$(EXAMPLES) MODEL_SEED=$(SEED) $(PYTEST) tests/property/queue_model -s $(ARGS)

# A mutation runs only until a simulation detects it. The hardest ones need about 70 seeds.
mutations: SEEDS = 200
mutations: $(INSTALLED)
	@$(BIN)/python -m tests.mutations --seeds $(SEEDS)

partitions: $(INSTALLED)
	@ROUNDS=$(ROUNDS) $(PYTEST) -s tests/partitions

chaos: $(INSTALLED)
	@$(BIN)/python -m tests.chaos --rounds $(ROUNDS)

platform: $(INSTALLED)
	@$(BIN)/python -m tests.platform $(ARGS)

fuzz: $(INSTALLED)
	@$(BIN)/python -m tests.fuzz --frames $(FRAMES)

soak: failed
	@$(BIN)/python -m tests.soak --minutes $(MINUTES)

steady: $(INSTALLED)
	@$(BIN)/python -m tests.chaos.steady --minutes $(MINUTES)

# Runs every benchmark, and fails if any of them fails. BENCHES="peers members" selects some of them.
bench: $(INSTALLED)
	@$(BIN)/python -m bench $(BENCHES)

# llms.txt links to the Markdown sources, so they are copied into the site.
docs: $(INSTALLED)
	@$(BIN)/python $(PIP_INSTALL) --group docs
	$(BIN)/zensical build --strict
	cp -R docs/. build/site/

clean:
	rm -rf .venv .venv-* build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The marker file is created last, so that an interrupted installation is repeated.
$(INSTALLED): pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { \
	  echo "zhero needs Python 3.15 or newer, but $(PYTHON) reports: $$($(PYTHON) --version 2>&1). Choose another, for example with make PYTHON=python3.15" >&2; \
	  exit 1; }
	@echo "setting up $(VENV)"
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python $(PIP_INSTALL) --upgrade 'pip>=25.1'
	@$(BIN)/python $(PIP_INSTALL) -e '.[standard]' --group test
	@touch $@
